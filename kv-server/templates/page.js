// Streams live updates for the screen named in the URL fragment. The login token is kept only in this module's memory.

import { element, leaveEditor, setPermissions, showKeys, startKeys } from "./keys.js";

/** Time without data after which the stream counts as lost. The node sends data at least every two seconds. */
const SILENCE_MS = 5000;
const RETRY_MS = 1000;
/** Timeout of any other request. A running node responds sooner, if only with a timeout of its own. */
const REQUEST_MS = 15_000;

const live = element("live", HTMLElement);
const login = element("login", HTMLFormElement);
const notice = element("notice", HTMLElement);
const keys = element("keys-screen", HTMLElement);
const signOutButton = element("sign-out", HTMLButtonElement);
let token = "";
let following = new AbortController();

/** @type {import("./keys.js").Ask} */
async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token) headers.set("authorization", `Bearer ${token}`);
  const response = await fetch(path, { signal: AbortSignal.timeout(REQUEST_MS), ...options, headers });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({ detail: `status ${response.status}` }));
  if (response.status === 401) signOut(problem.detail);
  throw new Error(problem.detail, { cause: response.status });
}

/**
 * Forgets the token, clears the screens, and returns to the sign-in form.
 * @param {string} reason
 */
function signOut(reason) {
  token = "";
  login.hidden = false;
  setPermissions(undefined);
  show();
  tell(reason);
}

/**
 * Shows a notice above the screen, and marks the screen as out of date. An empty text removes the notice.
 * @param {string} text
 * @param {"warning" | "busy"} tone
 * @param {Node[]} links
 */
function tell(text, tone = "warning", links = []) {
  notice.hidden = !text;
  notice.className = `banner ${tone}`;
  if (notice.firstChild?.textContent !== text) notice.replaceChildren(text, ...links);
  live.classList.toggle("outdated", Boolean(text));
}

/**
 * Updates the children of `old` to match those of `fresh`. Only the differences are applied, which preserves focus,
 * selection and scroll position.
 * @param {Node} old
 * @param {Node} fresh
 */
function update(old, fresh) {
  const [present, wanted] = [[...old.childNodes], [...fresh.childNodes]];
  present.slice(wanted.length).forEach((child) => child.remove());
  wanted.forEach((child, at) => {
    const before = present[at];
    if (!before) old.appendChild(child);
    else if (before.isEqualNode(child)) return;
    else if (before instanceof Element && child instanceof Element && before.nodeName === child.nodeName) {
      for (const name of before.getAttributeNames()) if (!child.hasAttribute(name)) before.removeAttribute(name);
      for (const { name, value } of child.attributes) if (before.getAttribute(name) !== value) before.setAttribute(name, value);
      update(before, child);
    } else before.replaceWith(child);
  });
}

/**
 * Renders the events from one stream until it closes or times out.
 * @param {string} path
 * @param {AbortSignal} left
 */
async function read(path, left) {
  const silent = new AbortController();
  let timer = setTimeout(() => silent.abort(), SILENCE_MS);
  const { body } = await ask(path, { signal: AbortSignal.any([left, silent.signal]) });
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let text = "", piece; reader && !(piece = await reader.read()).done && !left.aborted; ) {
    clearTimeout(timer);
    timer = setTimeout(() => silent.abort(), SILENCE_MS);
    const lines = (text + piece.value).split("\n");
    text = lines.pop() ?? "";
    const data = lines.findLast((line) => line.startsWith("data: "));
    if (data) {
      const { html, title, permissions } = JSON.parse(data.slice(6));
      update(live, Object.assign(document.createElement("template"), { innerHTML: html }).content);
      document.title = `${title} · kv`;
      tell("");
      setPermissions(permissions);
    } else if (lines.includes(":") && !live.hasChildNodes()) tell("This node is starting, and waits for its cluster.", "busy");
  }
}

/**
 * @param {string} path
 * @param {AbortSignal} left
 */
async function follow(path, left) {
  while (!left.aborted) {
    const error = await read(path, left).catch((failure) => failure);
    if (left.aborted) return;
    document.title = "No contact · kv";
    // The user lacks the permission to monitor the cluster.
    if (error?.cause === 403 && token) return signOut(error.message);
    if (error?.cause === 400 || error?.cause === 403) {
      live.replaceChildren();
      document.title = "kv";
      return tell(error.message);
    }
    const links = [...live.querySelectorAll("#other-pages a")].map((link) => link.cloneNode(true));
    const advice = links.length ? "" : " Try the page of another node.";
    tell(`No contact with this node${error?.cause ? ` (${error.message})` : ""}, so the page is out of date.${advice}`, "warning", links);
    await new Promise((wake) => setTimeout(wake, RETRY_MS));
  }
}

function show() {
  const [screen, query = ""] = (location.hash.slice(1) || "overview").split("?");
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.getAttribute("href") === `#${screen}` ? "page" : null;
  following.abort();
  following = new AbortController();
  signOutButton.hidden = !token;
  keys.hidden = screen !== "keys" || !login.hidden;
  if (!login.hidden) {
    live.replaceChildren();
    document.title = "kv";
    return login.token.focus();
  }
  // Don't stream to a hidden tab. It would add load on the nodes and use one of the browser's six connections.
  if (document.hidden) {
    document.title = "kv";
    return live.classList.add("outdated");
  }
  follow(`ui/events?screen=${encodeURIComponent(screen)}&${keys.hidden ? query : ""}`, following.signal);
  if (!keys.hidden) showKeys(new URLSearchParams(query).get("prefix"));
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  if (event.target === login) {
    // A pasted token may contain spaces or invisible characters, which are not valid in the header.
    token = login.token.value.replace(/[^!-~]/g, "");
    login.reset();
    login.hidden = true;
    show();
  } else if (event.target instanceof HTMLFormElement && event.target.id === "jump") {
    const query = new URLSearchParams(location.hash.split("?")[1]);
    query.set("from", event.target.from.value);
    location.hash = `shards?${query}`;
  }
});
signOutButton.onclick = () => signOut("");
// Going back can't be cancelled, so undo it if the user keeps a draft.
addEventListener("hashchange", ({ oldURL }) => (leaveEditor() ? show() : history.pushState(null, "", oldURL)));
document.addEventListener("visibilitychange", show);
startKeys(ask);
show();
