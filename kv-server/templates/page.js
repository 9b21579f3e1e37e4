// Streams live updates for the screen named in the URL fragment. The login token is kept only in this module's memory.

import { element, listKeys, startKeys } from "./keys.js";

/** Time without data after which the stream counts as lost. The node sends data at least every two seconds. */
const SILENCE_MS = 5000;
const RETRY_MS = 1000;

const live = element("live", HTMLElement);
const login = element("login", HTMLFormElement);
const notice = element("notice", HTMLElement);
const keys = element("keys-screen", HTMLElement);
let token = "";
let following = new AbortController();

/** @type {import("./keys.js").Ask} */
async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  if (token) headers.set("authorization", `Bearer ${token}`);
  const response = await fetch(path, { ...options, headers });
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({ detail: `status ${response.status}` }));
  if (response.status === 401) {
    token = "";
    login.hidden = false;
    show();
    tell(problem.detail);
  }
  throw new Error(problem.detail, { cause: response.status });
}

/** @param {string} text */
function tell(text) {
  notice.hidden = !text;
  if (notice.textContent !== text) notice.textContent = text;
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
      const { html, title } = JSON.parse(data.slice(6));
      update(live, Object.assign(document.createElement("template"), { innerHTML: html }).content);
      document.title = `${title} · kv`;
      tell("");
    } else if (lines.includes(":") && !live.hasChildNodes()) tell("This node does not belong to a cluster yet.");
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
    if (error?.cause === 400 || error?.cause === 403) {
      live.replaceChildren();
      document.title = "kv";
      return tell(error.message);
    }
    tell(`No contact with this node${error?.cause ? ` (${error.message})` : ""}, so the page is out of date. Try the page of another node.`);
    await new Promise((wake) => setTimeout(wake, RETRY_MS));
  }
}

function show() {
  const [screen, query = ""] = (location.hash.slice(1) || "overview").split("?");
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.getAttribute("href") === `#${screen}` ? "page" : null;
  following.abort();
  following = new AbortController();
  keys.hidden = screen !== "keys" || !login.hidden;
  if (keys.hidden) keys.querySelector("dialog")?.close();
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
  follow(`ui/events?screen=${encodeURIComponent(screen)}&${query}`, following.signal);
  if (!keys.hidden) listKeys();
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  if (event.target === login) {
    // A pasted token may contain spaces or invisible characters, which are not valid in the header.
    token = login.token.value.replace(/[^!-~]/g, "");
    login.reset();
    login.hidden = true;
    keys.querySelector("tbody")?.replaceChildren();
    show();
  } else if (event.target instanceof HTMLFormElement && event.target.id === "jump") {
    const query = new URLSearchParams(location.hash.split("?")[1]);
    query.set("from", event.target.from.value);
    location.hash = `shards?${query}`;
  }
});
addEventListener("hashchange", show);
document.addEventListener("visibilitychange", show);
startKeys(ask);
show();
