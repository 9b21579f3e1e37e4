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

  /**
   * @param {"PUT" | "DELETE"} method
   * @param {Entry} [entry]
   */
  async function write(method, entry) {
    const query = new URLSearchParams(entry?.key64 ? { key64: entry.key64 } : { key: entry?.key ?? form.key.value });
    if (method === "PUT" && entry?.ttl_ms !== undefined) query.set("keep_ttl", "true");
    const headers = { "if-match": `"${entry?.revision ?? 0}"` };
    try {
      await ask(`v1/keys?${query}`, { method, headers, body: method === "PUT" ? form.value.value : null });
      dialog.close();
    } catch (error) {
      // The write may still have succeeded: the browser may have sent the request twice, or the error may have come
      // from a proxy instead of the node.
      const isConflict = error instanceof Error && error.cause === 412;
      form.told.value = `${isConflict ? "The key has changed, or already exists." : reason(error)} Reopen it to see its current value.`;
    }
    listKeys();
  }

  return (/** @type {Entry | undefined} */ entry = undefined) => {
    // A textarea would alter carriage returns, so values that contain them are read-only.
    const isText = !entry || (entry.value !== undefined && !entry.value.includes("\r"));
    form.key.value = entry ? shown(entry.key, entry.key64) : "";
    form.value.value = isText ? (entry?.value ?? "") : shown(entry.value, entry.value64);
    [form.key.readOnly, form.value.readOnly] = [Boolean(entry), !form.save || !isText];
    form.told.value = entry ? `Revision ${entry.revision}${isText ? "" : ". The page can't edit these bytes."}` : "";
    if (form.save) {
      [form.save.disabled, form.drop.disabled] = [!isText, !entry];
      form.onsubmit = () => void write("PUT", entry);
      form.drop.onclick = () => confirm(`Delete ${form.key.value}?`) && write("DELETE", entry);
    }
    dialog.showModal();
  };
}
