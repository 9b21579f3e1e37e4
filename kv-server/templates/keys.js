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
/** Number of sign-outs. A write that outlives its user's sign-in must not show its key to the next user. */
let signOuts = 0;

// These functions do nothing if the node does not serve keys.

/** Reloads the current page of keys. */
let listKeys = async () => {};
/** Lists the keys with the prefix from the page's URL. If the URL has none, reloads the current page of keys. */
export let showKeys = (/** @type {string | null} */ _prefix) => {};
/** Adapts the screen to the user's permissions. `undefined` clears the screen, because the user has signed out. */
export let setPermissions = (/** @type {Permission[] | undefined} */ _granted) => {};
/** Closes the editor, after a confirmation if that discards a draft. Returns `false` if the user keeps the draft. */
export let leaveEditor = () => true;
/** Closes the editor, and removes its key and value from the page. */
let clearEditor = () => {};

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
 * as invisible at either end. Joiners and tags are kept where they shape an emoji or a script such as Persian.
 * @param {string | undefined} text
 * @param {string | undefined} base64
 */
function shown(text, base64) {
  const shaping = /(?<=[^\p{ASCII}\p{sc=Latin}\p{C}])[\u200c\u200d](?=[^\p{ASCII}\p{sc=Latin}])|\p{RGI_Emoji_Tag_Sequence}/v;
  const special = new RegExp(String.raw`(${shaping.source})|[\p{Cc}\p{Cf}]|(?! )\p{Z}|^ | $`, "gv");
  return text?.replace(special, (one, kept) => kept ?? `\\u{${one.codePointAt(0)?.toString(16)}}`) ?? `base64:${base64}`;
}

/** @param {number} ms */
function span(ms) {
  const units = Object.entries({ d: 86400e3, h: 3600e3, min: 60e3 });
  const [unit, length] = units.find(([, least]) => ms >= 2 * least) ?? ["s", 1e3];
  return `${Math.floor((10 * ms) / length) / 10} ${unit}`;
}

/**
 * Updates a cell of the column "Expires in" from the deadline that it stores.
 * @param {HTMLElement} cell
 */
function countDown(cell) {
  const left = Number(cell.dataset.deadline) - Date.now();
  cell.textContent = left > 0 ? span(left) : "due";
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
  // The preview joins lines and drops their indentation. The editor shows the exact value.
  const line = entry.value?.slice(0, SHOWN_CHARS).split(/\r?\n[ \t]*/).filter(Boolean).join(" ");
  const value = shown(line, entry.value64?.slice(0, SHOWN_CHARS));
  row.insertCell().append(key);
  Object.assign(row.insertCell(), { className: "cut", textContent: value, title: value });
  Object.assign(row.insertCell(), { className: "number", textContent: entry.revision });
  const expiry = Object.assign(row.insertCell(), { className: "number", textContent: "never" });
  if (entry.ttl_ms !== undefined) {
    expiry.dataset.deadline = `${Date.now() + entry.ttl_ms}`;
    countDown(expiry);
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

    signOuts++;
    clearEditor();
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
  setInterval(() => /** @type {NodeListOf<HTMLElement>} */ (rows.querySelectorAll("[data-deadline]")).forEach(countDown), 1000);
}

/**
 * Sets up the editor dialog. Returns a function that opens it for an entry, or for a new key if none is given.
 * @param {Ask} ask
 */
function startEditor(ask) {
  const dialog = element("entry", HTMLDialogElement);
  const form = dialog.getElementsByTagName("form")[0];
  const theirs = element("theirs", HTMLElement);
  /** Number of times that the dialog was closed. A request uses it to detect that the dialog no longer shows its key. */
  let closings = 0;
  /** The value that the dialog showed before the user changed it. */
  let original = "";
  /**
   * The entry in the dialog, with the revision that a write requires. It is `undefined` for a new key.
   * @type {Entry | undefined}
   */
  let edited;

  const hasDraft = () => dialog.open && !form.value.readOnly && form.value.value !== original;
  clearEditor = () => {
    closings++;
    dialog.close();
    form.reset();
    [edited, original, theirs.hidden] = [undefined, "", true];
    say("");
  };
  leaveEditor = () => {
    const mayLeave = !hasDraft() || confirm("Discard your changes?");
    if (mayLeave) clearEditor();
    return mayLeave;
  };
  form.leave.addEventListener("click", leaveEditor);
  addEventListener("beforeunload", (event) => hasDraft() && event.preventDefault());
  // The dialog's `cancel` event won't do, because browsers don't let a page prevent it twice in a row.
  addEventListener("keydown", (event) => {
    if (!dialog.open || event.key !== "Escape" || event.isComposing) return;
    event.preventDefault();
    leaveEditor();
  });

  /**
   * Shows a status message in the dialog.
   * @param {string} text
   */
  function say(text, isFailure = false) {
    Object.assign(form.told, { textContent: text, className: isFailure ? "banner critical" : "soft" });
  }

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
   * Sends a write. Returns nothing if it succeeded. After a conflict, `current` is the key's new state, which has
   * revision 0 if the key is absent.
   * @param {"PUT" | "DELETE"} method
   * @param {Entry} entry
   * @returns {Promise<{failure: string, current?: Entry} | undefined>}
   */
  async function send(method, entry) {
    const query = keyQuery(entry);
    const body = method === "PUT" ? form.value.value : undefined;
    const done = method === "PUT" ? "saved" : "deleted";
    try {
      // The listing can't tell whether the key has a TTL, because one can be set without changing the revision.
      if (method === "PUT" && entry.revision !== "0") query.set("keep_ttl", "true");
      await ask(`v1/keys?${query}`, { method, headers: { "if-match": `"${entry.revision}"` }, body });
    } catch (error) {
      if (REJECTIONS.includes(statusOf(error))) return { failure: `Not ${done}. ${reason(error)} Nothing was changed.` };
      const absent = (/** @type {unknown} */ cause) => (statusOf(cause) === 404 ? { revision: "0" } : undefined);
      /** @type {Entry | undefined} */
      const current = statusOf(error) === 412 ? await reread(entry).catch(absent) : undefined;
      // The write may still have succeeded: the response may be lost, or come from a proxy instead of the node.
      if (!current) return { failure: `${reason(error)} The key may or may not have been ${done}. You can safely try again.` };
      // A request that was sent twice conflicts with its own result.
      if (method === "PUT" ? current.value === body : current.revision === "0") return;

      let cause = entry.revision === "0" ? "A key with this name already exists." : "The key has changed since you opened it.";
      if (current.revision === "0") cause = "The key has expired or was deleted.";
      return { failure: `Not ${done}. ${cause}`, current };
    }
  }

  /**
   * Shows a key's new state beside the draft. The user has then seen that state, so the next write may replace it.
   * Returns advice on how to continue.
   * @param {Entry} current
   */
  function showConflict(current) {
    theirs.hidden = current.revision === "0";
    form.current.value = theirs.hidden ? "" : valueText(current);
    if (!edited) return "Choose another name.";
    edited = { ...edited, revision: current.revision };
    return theirs.hidden ? "Save now creates it, without a time to live." : "Save or Delete now replaces what is stored.";
  }

  /**
   * Saves or deletes the key in the dialog. A failure appears in the dialog only if that has stayed open since.
   * @param {"PUT" | "DELETE"} method
   */
  async function write(method) {
    const [closingsBefore, signOutsBefore] = [closings, signOuts];
    const action = `${method === "PUT" ? "Saving" : "Deleting"} ${form.key.value}`;
    say(`${action}…`);
    setEditable(edited, false);
    const { failure, current } = (await send(method, edited ?? { key: form.key.value, revision: "0" })) ?? {};
    if (signOutsBefore !== signOuts) return;

    const isShown = dialog.open && closingsBefore === closings;
    if (failure && isShown) {
      say(current ? `${failure} ${showConflict(current)}` : failure, true);
      setEditable(edited, true);
    } else {
      if (isShown) clearEditor();
      announce(`${action}: ${failure ?? "done."}`, Boolean(failure));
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
    edited = entry;
    original = form.value.value = entry ? valueText(entry) : "";
    setEditable(entry, !refused);
    const uneditable = isText(entry) ? "" : "The page can't edit these bytes.";
    const note = refused ?? (form.value.readOnly ? uneditable : "Save keeps the key's time to live, if it has one.");
    say(entry ? `Revision ${entry.revision}${note && `. ${note}`}` : "");
    if (form.save) form.save.hidden = form.drop.hidden = !mayWrite;
  }

  if (form.save) {
    form.onsubmit = () => void write("PUT");
    form.drop.onclick = () => confirm(`Delete ${form.key.value}?`) && write("DELETE");
  }

  return async (/** @type {Entry | undefined} */ listed = undefined) => {
    clearEditor();
    const closingsBefore = closings;
    form.key.value = listed ? shown(listed.key, listed.key64) : "";
    load(listed);
    dialog.showModal();
    if (!listed) return;

    // The listing may be hours old, so the value can't be edited until it has been read again.
    setEditable(listed, false);
    say("Reading…");
    try {
      const current = await reread(listed);
      if (closingsBefore === closings) load(current);
    } catch (error) {
      const cause = statusOf(error) === 404 ? "The key no longer exists." : reason(error);
      if (closingsBefore === closings) say(`${cause} This is its value when it was listed.`, true);
    }
  };
}

/**
 * Returns an entry's value as the editor shows it: unchanged if a textarea can hold it, and otherwise escaped.
 * @param {Entry} entry
 */
function valueText(entry) {
  return isText(entry) ? (entry.value ?? "") : shown(entry.value, entry.value64);
}

/**
 * Returns whether a textarea can hold the entry's value unchanged. It would alter carriage returns.
 * @param {Entry | undefined} entry
 */
function isText(entry) {
  return !entry || (entry.value !== undefined && !entry.value.includes("\r"));
}
