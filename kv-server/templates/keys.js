// The key browser screen, built on the `/v1/` HTTP API. Keys and values are inserted into the document only as text,
// and every write is conditional on the key's revision.

/**
 * @typedef {(path: string, options?: RequestInit) => Promise<Response>} Ask  Throws on a non-2xx status.
 * @typedef {{key?: string, key64?: string, value?: string, value64?: string, revision: string, ttl_ms?: number}} Entry
 * @typedef {{prefix: string, writable: boolean}} Permission  A prefix that the user may read.
 */

const PAGE_ENTRIES = 50;
const SHOWN_CHARS = 200;

/** Statuses with which a write is rejected however often it is sent, so that it can't have taken effect. */
const REJECTIONS = [400, 401, 403, 413, 414, 431];

/**
 * The user's permissions, or `undefined` until the node has sent them. They only determine what the page offers.
 * @type {Permission[] | undefined}
 */
let permissions;

// These three functions do nothing if the node does not serve keys.

/** Reloads the current page of keys. */
let listKeys = async () => {};
/** Lists the keys with the prefix from the page's URL. If the URL has none, reloads the current page of keys. */
export let showKeys = (/** @type {string | null} */ _prefix) => {};
/** Adapts the screen to the user's permissions. `undefined` clears the screen, because the user has signed out. */
export let setPermissions = (/** @type {Permission[] | undefined} */ _granted) => {};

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
 * Formats a key or value for display: text with invisible characters escaped, or binary data as base64. A space counts
 * as invisible at either end.
 * @param {string | undefined} text
 * @param {string | undefined} base64
 */
function shown(text, base64) {
  const invisible = /[\p{Cc}\p{Cf}]|(?! )\p{Z}|^ | $/gu;
  return text?.replace(invisible, (one) => `\\u{${one.codePointAt(0)?.toString(16)}}`) ?? `base64:${base64}`;
}

/** @param {number} ms */
function span(ms) {
  const units = Object.entries({ d: 86400e3, h: 3600e3, min: 60e3 });
  const [unit, length] = units.find(([, least]) => ms >= 2 * least) ?? ["s", 1e3];
  return `${Math.floor((10 * ms) / length) / 10} ${unit}`;
}

/**
 * Describes a failed request in a sentence that ends with a full stop.
 * @param {unknown} error
 */
function reason(error) {
  return statusOf(error) && error instanceof Error ? error.message.replace(/\.?$/, ".") : "The node did not respond.";
}

/**
 * Returns the HTTP status of a failed request, or 0 if there was no response.
 * @param {unknown} error
 */
function statusOf(error) {
  return error instanceof Error && typeof error.cause === "number" ? error.cause : 0;
}

/**
 * Returns the query that addresses an entry's key.
 * @param {Pick<Entry, "key" | "key64">} entry
 */
function keyQuery({ key = "", key64 }) {
  return new URLSearchParams(key64 ? { key64 } : { key });
}

/**
 * Returns an entry's key as text, with invalid UTF-8 replaced in the same way as in the prefixes of permissions.
 * @param {Entry} entry
 */
function keyText({ key, key64 = "" }) {
  return key ?? new TextDecoder().decode(Uint8Array.from(atob(key64), (byte) => byte.charCodeAt(0)));
}

/**
 * Shows the result of a write at the top of the page, where it stays on every screen until it is dismissed. A success
 * also disappears with the next result.
 * @param {string} text
 * @param {boolean} isFailure
 */
function announce(text, isFailure) {
  const banner = Object.assign(document.createElement("p"), { className: `banner ${isFailure ? "warning" : "ok"}` });
  banner.append(text, Object.assign(document.createElement("button"), { textContent: "Dismiss", onclick: () => banner.remove() }));
  const results = element("results", HTMLElement);
  results.querySelector(".ok")?.remove();
  results.append(banner);
}

/**
 * Builds the table row of an entry. The key is never shortened, because keys often differ only at their ends.
 * @param {Entry} entry
 * @param {() => void} open
 */
function entryRow(entry, open) {
  const row = document.createElement("tr");
  const key = Object.assign(document.createElement("button"), { textContent: shown(entry.key, entry.key64), onclick: open });
  const value = shown(entry.value?.slice(0, SHOWN_CHARS), entry.value64?.slice(0, SHOWN_CHARS));
  row.insertCell().append(key);
  Object.assign(row.insertCell(), { className: "cut", textContent: value, title: value });
  for (const textContent of [entry.revision, entry.ttl_ms === undefined ? "never" : span(entry.ttl_ms)]) {
    Object.assign(row.insertCell(), { className: "number", textContent });
  }
  return row;
}

/** @param {Ask} ask */
export function startKeys(ask) {
  if (!document.getElementById("search")) return;
  const screen = element("keys-screen", HTMLElement);
  const search = element("search", HTMLFormElement);
  const field = search.getElementsByTagName("input")[0];
  const [previous, next] = [element("previous", HTMLButtonElement), element("next", HTMLButtonElement)];
  const [rows, listed] = [element("entries", HTMLTableSectionElement), element("listed", HTMLElement)];
  const readable = element("readable", HTMLElement);
  const create = document.getElementById("new");
  const open = startEditor(ask);
  let prefix = "";
  /**
   * The queries of the pages after the first, up to the current page.
   * @type {string[]}
   */
  let trail = [];
  let [nextQuery, newest] = ["", 0];

  listKeys = async () => {
    const number = ++newest;
    listed.textContent = "Listing…";
    rows.className = "outdated";
    if (!permissions || screen.hidden) return;
    if (!permissions.length) return void (listed.textContent = "You may not read any keys.");

    // A user who may not list all keys starts with the first permitted prefix.
    if (!prefix && permissions.every((granted) => granted.prefix)) field.value = prefix = permissions[0].prefix;
    history.replaceState(null, "", prefix ? `#keys?${new URLSearchParams({ prefix })}` : "#keys");

    const query = trail.at(-1) ?? new URLSearchParams({ limit: `${PAGE_ENTRIES}`, prefix });
    /** @type {{entries: Entry[], next?: string, failure?: string}} */
    const page = await ask(`v1/keys?${query}`)
      // Quote the revisions, because a JavaScript number can't represent all of them. The pattern can't match inside a
      // JSON string, where its quotes would be escaped.
      .then(async (response) => JSON.parse((await response.text()).replace(/,"revision":(\d+)/g, ',"revision":"$1"')))
      .catch((error) => ({ entries: [], failure: reason(error) }));
    if (number !== newest) return;

    rows.replaceChildren(...page.entries.map((entry) => entryRow(entry, () => open(entry))));
    rows.className = "";
    nextQuery = page.next?.split("?")[1] ?? "";
    next.hidden = !nextQuery;
    previous.hidden = !trail.length;
    listed.textContent = page.failure ?? `${page.entries.length} listed at ${new Date().toISOString().slice(11, 19)} UTC`;
  };

  /** @param {string} wanted */
  function listFirstPage(wanted) {
    field.value = prefix = wanted;
    trail = [];
    listKeys();
  }

  showKeys = (wanted) => (wanted === null || wanted === prefix ? listKeys() : listFirstPage(wanted));

  setPermissions = (granted) => {
    if (JSON.stringify(granted) === JSON.stringify(permissions)) return;
    permissions = granted;
    const prefixes = [...new Set(granted?.map((one) => one.prefix))];
    const buttons = prefixes.map((one) =>
      Object.assign(document.createElement("button"), { textContent: shown(one, ""), onclick: () => listFirstPage(one) })
    );
    readable.replaceChildren("You may read keys with these prefixes:", ...buttons);
    readable.hidden = !prefixes.length || prefixes.includes("");
    if (create) create.hidden = !granted?.some((one) => one.writable);
    if (granted) return void listKeys();

    rows.replaceChildren();
    element("results", HTMLElement).replaceChildren();
    previous.hidden = next.hidden = true;
    if (!screen.hidden) history.replaceState(null, "", "#keys");
    listFirstPage("");
  };

  search.onsubmit = () => listFirstPage(field.value);
  next.onclick = () => {
    if (trail.at(-1) !== nextQuery) trail.push(nextQuery);
    listKeys();
  };
  previous.onclick = () => {
    trail.pop();
    listKeys();
  };
  create?.addEventListener("click", () => open());
}

/**
 * Sets up the editor dialog. Returns a function that opens it for an entry, or for a new key if none is given.
 * @param {Ask} ask
 */
function startEditor(ask) {
  const dialog = element("entry", HTMLDialogElement);
  const form = dialog.getElementsByTagName("form")[0];
  /** Number of times that the dialog was opened. A write uses it to detect that the dialog now shows another draft. */
  let openings = 0;
  /** The value that the dialog showed before the user changed it. */
  let original = "";

  /** Closes the dialog, after a confirmation if that discards a draft. */
  function leave() {
    const hasDraft = !form.value.readOnly && form.value.value !== original;
    if (!hasDraft || confirm("Discard your changes?")) dialog.close();
  }
  form.leave.onclick = leave;
  // The dialog's `cancel` event won't do, because browsers don't let a page prevent it twice in a row.
  addEventListener("keydown", (event) => {
    if (!dialog.open || event.key !== "Escape" || event.isComposing) return;
    event.preventDefault();
    leave();
  });

  /**
   * Fetches the current value and revision of a listed key.
   * @param {Entry} listed
   * @returns {Promise<Entry>}
   */
  async function reread({ key, key64 }) {
    const response = await ask(`v1/keys?${keyQuery({ key, key64 })}`);
    const revision = response.headers.get("etag")?.match(/\d+/)?.[0] ?? "0";
    const bytes = new Uint8Array(await response.arrayBuffer());
    try {
      return { key, key64, revision, value: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes) };
    } catch {
      return { key, key64, revision, value64: btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join("")) };
    }
  }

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
    const query = keyQuery(entry ?? { key: form.key.value });
    const headers = { "if-match": `"${entry?.revision ?? 0}"` };
    const body = method === "PUT" ? form.value.value : null;
    try {
      if (method === "PUT" && entry && (await mustKeepTtl(query))) query.set("keep_ttl", "true");
      await ask(`v1/keys?${query}`, { method, headers, body });
      return "";
    } catch (error) {
      if (REJECTIONS.includes(statusOf(error))) return `${reason(error)} Nothing was changed.`;
      // The write may still have succeeded: the browser may have sent the request twice, or the error may have come
      // from a proxy instead of the node.
      const cause = statusOf(error) === 412 ? "The key has changed, or already exists." : `${reason(error)} The key may have changed.`;
      return `${cause} Reopen it to see its current value.`;
    }
  }

  /**
   * Saves or deletes the key in the dialog. A failure appears in the dialog only if that has stayed open since.
   * @param {"PUT" | "DELETE"} method
   * @param {Entry} [entry]
   */
  async function write(method, entry) {
    const opening = openings;
    const action = `${method === "PUT" ? "Saving" : "Deleting"} ${form.key.value}`;
    form.told.value = `${action}…`;
    setEditable(entry, false);
    const failure = await send(method, entry);

    const isShown = dialog.open && opening === openings;
    if (failure && isShown) {
      form.told.value = `${action}: ${failure}`;
      setEditable(entry, true);
    } else {
      if (isShown) dialog.close();
      announce(`${action}: ${failure || "done."}`, Boolean(failure));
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

  /**
   * Fills the dialog with an entry, or with a new key if none is given.
   * @param {Entry | undefined} entry
   */
  function load(entry) {
    const mayWrite = !entry || Boolean(permissions?.some((one) => one.writable && keyText(entry).startsWith(one.prefix)));
    const refused = form.save && !mayWrite ? "You may not change this key." : undefined;
    original = form.value.value = isText(entry) ? (entry?.value ?? "") : shown(entry?.value, entry?.value64);
    const note = refused ?? (isText(entry) ? "" : "The page can't edit these bytes.");
    form.told.value = entry ? `Revision ${entry.revision}${note && `. ${note}`}` : "";
    setEditable(entry, !refused);
    if (!form.save) return;

    form.save.hidden = form.drop.hidden = !mayWrite;
    form.onsubmit = () => void write("PUT", entry);
    form.drop.onclick = () => confirm(`Delete ${form.key.value}?`) && write("DELETE", entry);
  }

  return async (/** @type {Entry | undefined} */ listed = undefined) => {
    const opening = ++openings;
    form.key.value = listed ? shown(listed.key, listed.key64) : "";
    load(listed);
    dialog.showModal();
    if (!listed) return;

    // The listing may be hours old, so the value can't be edited until it has been read again.
    setEditable(listed, false);
    form.told.value = "Reading…";
    try {
      const current = await reread(listed);
      if (opening === openings) load(current);
    } catch (error) {
      const cause = statusOf(error) === 404 ? "The key no longer exists." : reason(error);
      if (opening === openings) form.told.value = `${cause} This is its value when it was listed.`;
    }
  };
}

/**
 * Returns whether a textarea can hold the entry's value unchanged. It would alter carriage returns.
 * @param {Entry | undefined} entry
 */
function isText(entry) {
  return !entry || (entry.value !== undefined && !entry.value.includes("\r"));
}
