// The key browser screen, built on the `/v1/` HTTP API. Keys and values are inserted into the document only as text,
// and every write is conditional on the key's revision.

/**
 * @typedef {(path: string, options?: RequestInit) => Promise<Response>} Ask  Throws on a non-2xx status.
 * @typedef {{key?: string, key64?: string, value?: string, value64?: string, revision: string, ttl_ms?: number}} Entry
 */

const PAGE_ENTRIES = 50;
const SHOWN_CHARS = 200;

/** Reloads the current page of keys. Does nothing if the node does not serve keys. */
export let listKeys = async () => {};

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function element(id, type) {
  const found = document.getElementById(id);
  if (found instanceof type) return found;
  throw new Error(`the page has no #${id}`);
}

/**
 * Formats a key or value for display: text with invisible characters escaped, or binary data as base64.
 * @param {string | undefined} text
 * @param {string | undefined} base64
 */
function shown(text, base64) {
  return text?.replace(/[\p{Cc}\p{Cf}]/gu, (one) => `\\u{${one.codePointAt(0)?.toString(16)}}`) ?? `base64:${base64}`;
}

/** @param {number} ms */
function span(ms) {
  const units = Object.entries({ d: 86400e3, h: 3600e3, min: 60e3 });
  const [unit, length] = units.find(([, least]) => ms >= 2 * least) ?? ["s", 1e3];
  return `${Math.floor((10 * ms) / length) / 10} ${unit}`;
}

/** @param {unknown} error */
function reason(error) {
  return error instanceof Error && error.cause ? error.message : "The node did not respond.";
}

/**
 * Returns why the editor must not change a key that is part of a topic or a blob, or `undefined` for any other key.
 * @param {string} key
 */
function refusal(key) {
  const topic = key.match(/^topics\/([\w.-]+)\/(?:settings$|\{\1\/\d+\})/)?.[1];
  if (topic) return `This key is part of a topic, and changing it would corrupt the topic. To delete the topic, run: kv topic delete ${topic}`;
  const bucket = key.match(/^blobs\/([\w.-]+)\/[ocut]\//)?.[1];
  if (bucket) return `This key is part of a blob, and changing it would corrupt the blob. To delete a blob, run: kv blob rm ${bucket}/NAME`;
}

/**
 * Shows the result of a write at the top of the page, where it stays on every screen until it is dismissed.
 * @param {string} text
 * @param {boolean} isFailure
 */
function announce(text, isFailure) {
  const banner = Object.assign(document.createElement("p"), { className: `banner ${isFailure ? "warning" : "ok"}` });
  banner.append(text, Object.assign(document.createElement("button"), { textContent: "Dismiss", onclick: () => banner.remove() }));
  element("results", HTMLElement).append(banner);
  if (isFailure) banner.scrollIntoView({ block: "nearest" });
}

/** @param {Ask} ask */
export function startKeys(ask) {
  if (!document.getElementById("search")) return;
  const [search, next] = [element("search", HTMLFormElement), element("next", HTMLButtonElement)];
  const [rows, listed] = [element("entries", HTMLTableSectionElement), element("listed", HTMLElement)];
  const open = startEditor(ask);
  let [query, nextQuery, newest] = [`limit=${PAGE_ENTRIES}`, "", 0];

  listKeys = async () => {
    const number = ++newest;
    listed.textContent = "Listing…";
    rows.className = "outdated";
    /** @type {{entries: Entry[], next?: string, failure?: string}} */
    const page = await ask(`v1/keys?${query}`)
      // Quote the revisions, because a JavaScript number can't represent all of them. The pattern can't match inside a
      // JSON string, where its quotes would be escaped.
      .then(async (response) => JSON.parse((await response.text()).replace(/,"revision":(\d+)/g, ',"revision":"$1"')))
      .catch((error) => ({ entries: [], failure: reason(error) }));
    if (number !== newest) return;
    rows.replaceChildren();
    rows.className = "";
    for (const entry of page.entries) {
      const key = Object.assign(document.createElement("button"), { textContent: shown(entry.key, entry.key64), className: "cut" });
      key.onclick = () => open(entry);
      const value = shown(entry.value?.slice(0, SHOWN_CHARS), entry.value64?.slice(0, SHOWN_CHARS));
      const row = rows.insertRow();
      [key, value, entry.revision, entry.ttl_ms === undefined ? "never" : span(entry.ttl_ms)].forEach((content, at) => {
        Object.assign(row.insertCell(), { className: ["", "cut"][at] ?? "number" }).append(content);
      });
    }
    nextQuery = page.next?.split("?")[1] ?? "";
    next.hidden = !nextQuery;
    listed.textContent = page.failure ?? `${page.entries.length} listed at ${new Date().toISOString().slice(11, 19)} UTC`;
  };
  search.onsubmit = () => {
    query = new URLSearchParams({ limit: `${PAGE_ENTRIES}`, prefix: `${new FormData(search).get("prefix")}` }).toString();
    listKeys();
  };
  next.onclick = () => {
    query = nextQuery;
    listKeys();
  };
  document.getElementById("new")?.addEventListener("click", () => open());
}

/**
 * Sets up the editor dialog. Returns a function that opens it for an entry, or for a new key if none is given.
 * @param {Ask} ask
 */
function startEditor(ask) {
  const dialog = element("entry", HTMLDialogElement);
  const form = dialog.getElementsByTagName("form")[0];
  form.leave.onclick = () => dialog.close();
  /** Number of times that the dialog was opened. A write uses it to detect that the dialog now shows another draft. */
  let openings = 0;

  /**
   * Returns whether a save must ask the cluster to keep an existing key's TTL. The listing can't tell, because a TTL
   * can be set without changing the revision. If the cluster can't keep TTLs, only keys without one can be saved.
   * @param {URLSearchParams} key
   */
  async function mustKeepTtl(key) {
    if ("keepsTtl" in dialog.dataset) return true;
    return (await ask(`v1/keys?${key}&with_ttl`)).headers.get("kv-ttl-ms") !== "none";
  }

  /**
   * Sends a write. Returns the reason for its failure, or an empty string if it succeeded.
   * @param {"PUT" | "DELETE"} method
   * @param {Entry} [entry]
   */
  async function send(method, entry) {
    const query = new URLSearchParams(entry?.key64 ? { key64: entry.key64 } : { key: entry?.key ?? form.key.value });
    const headers = { "if-match": `"${entry?.revision ?? 0}"` };
    const body = method === "PUT" ? form.value.value : null;
    try {
      if (method === "PUT" && entry && (await mustKeepTtl(query))) query.set("keep_ttl", "true");
      await ask(`v1/keys?${query}`, { method, headers, body });
      return "";
    } catch (error) {
      // The write may still have succeeded: the browser may have sent the request twice, or the error may have come
      // from a proxy instead of the node.
      const isConflict = error instanceof Error && error.cause === 412;
      return `${isConflict ? "The key has changed, or already exists." : reason(error)} Reopen it to see its current value.`;
    }
  }

  /**
   * Saves or deletes the key in the dialog. The result appears in the dialog only if that has stayed open since.
   * @param {"PUT" | "DELETE"} method
   * @param {Entry} [entry]
   */
  async function write(method, entry) {
    const refused = refusal(form.key.value);
    if (refused) return void (form.told.value = refused);

    const opening = openings;
    const action = `${method === "PUT" ? "Saving" : "Deleting"} ${form.key.value}`;
    form.told.value = `${action}…`;
    setEditable(entry, false);
    const failure = await send(method, entry);

    if (!dialog.open || opening !== openings) announce(`${action}: ${failure || "done."}`, Boolean(failure));
    else if (!failure) dialog.close();
    else {
      form.told.value = `${action}: ${failure}`;
      setEditable(entry, true);
    }
    listKeys();
  }

  /**
   * Enables the dialog's controls as far as the entry allows, or disables them all.
   * @param {Entry | undefined} entry
   * @param {boolean} isEditable
   */
  function setEditable(entry, isEditable) {
    form.key.readOnly = !isEditable || Boolean(entry);
    form.value.readOnly = !isEditable || !form.save || !isText(entry);
    if (form.save) [form.save.disabled, form.drop.disabled] = [form.value.readOnly, !isEditable || !entry];
  }

  return (/** @type {Entry | undefined} */ entry = undefined) => {
    openings++;
    const refused = entry && form.save && refusal(entry.key ?? atob(entry.key64 ?? ""));
    form.key.value = entry ? shown(entry.key, entry.key64) : "";
    form.value.value = isText(entry) ? (entry?.value ?? "") : shown(entry?.value, entry?.value64);
    const note = refused ?? (isText(entry) ? "" : "The page can't edit these bytes.");
    form.told.value = entry ? `Revision ${entry.revision}${note && `. ${note}`}` : "";
    setEditable(entry, !refused);
    if (form.save) {
      form.onsubmit = () => void write("PUT", entry);
      form.drop.onclick = () => confirm(`Delete ${form.key.value}?`) && write("DELETE", entry);
    }
    dialog.showModal();
  };
}

/**
 * Returns whether a textarea can hold the entry's value unchanged. It would alter carriage returns.
 * @param {Entry | undefined} entry
 */
function isText(entry) {
  return !entry || (entry.value !== undefined && !entry.value.includes("\r"));
}
