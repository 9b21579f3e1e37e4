// The chat page's script. Names and messages are inserted only via `textContent`, so they are never parsed as HTML.

import { connect, KvError, OutcomeUnknown, type Status, type Topic } from "kv-client";

interface Line {
  user: string;
  text: string;
  offset?: string;
  time?: Date | string;
}

/** Maximum number of lines on the page. Beyond this, each new message removes the oldest line. */
const MOST_LINES = 1000;
const STATES = { connecting: "Connecting…", connected: "Live", disconnected: "Connecting…", closed: "Closed" };

const name = new URLSearchParams(location.search).get("name")?.trim() ?? "";
const messages = find("#messages");
const earlier = find<HTMLButtonElement>("#earlier");
const input = find<HTMLInputElement>("#text");

async function chat(): Promise<void> {
  const { sockets, topic } = await ask("/settings");
  const ticket = (signal: AbortSignal) => ask(`/ticket?${new URLSearchParams({ name })}`, { method: "POST", signal });
  const room = connect(sockets, { ticket, onStatus: showStatus }).topic(topic);

  earlier.onclick = showEarlier;
  find("#compose").onsubmit = (event) => {
    event.preventDefault();
    if (input.value.trim()) send(room, input.value);
    input.value = "";
  };
  find("#compose").hidden = false;
  input.placeholder = `Write as ${name}`;
  input.focus();

  // This loop keeps running through outages, and receives each message once.
  for await (const event of await room.subscribe({ from: "last:50" })) {
    if (event.type === "dropped") notice(`${event.count} messages were deleted while you were away.`);
    else
      messages.append(render({ user: event.key, text: event.text(), offset: String(event.offset), time: event.time }));

    if (messages.childElementCount > MOST_LINES) messages.firstElementChild?.remove();
    earlier.hidden = oldestOffset() === "0";
  }
}

async function send(room: Topic, text: string): Promise<void> {
  const pending = find("#outbox").appendChild(render({ user: name, text }));
  pending.scrollIntoView();
  try {
    await room.publish(text, { timeout: 60_000 });
  } catch (error) {
    notice(error instanceof OutcomeUnknown ? `“${text}” may not have been sent.` : `“${text}” was not sent. ${error}`);
  }
  pending.remove();
}

async function showEarlier(): Promise<void> {
  earlier.disabled = true;
  try {
    const lines: Line[] = await ask(`/history?before=${oldestOffset()}`);
    messages.prepend(...lines.map(render));
    earlier.hidden = lines.length === 0 || oldestOffset() === "0";
  } catch (error) {
    notice(`Earlier messages can't be loaded now. ${error}`);
  }
  earlier.disabled = false;
}

/** Sends a request to the backend. Throws `Denied` on status 400, so that the client stops requesting new tickets. */
async function ask(path: string, request?: RequestInit) {
  const response = await fetch(path, request);
  if (!response.ok) throw new KvError(response.status === 400 ? "Denied" : "Unavailable", await response.text());
  return response.json();
}

function render({ user, text, offset, time }: Line): HTMLElement {
  const line = find("article", find<HTMLTemplateElement>("template").content).cloneNode(true) as HTMLElement;
  const letters = [...user];
  const hue = letters.reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 360, 0);
  line.style.setProperty("--hue", String(hue));
  line.classList.toggle("own", user === name);
  line.dataset.offset = offset ?? "";

  find(".avatar", line).textContent = letters[0] ?? "";
  find("bdi", line).textContent = user;
  find("time", line).textContent = time ? new Date(time).toLocaleTimeString([], { timeStyle: "short" }) : "";
  find("p", line).textContent = text;
  return line;
}

function showStatus({ state, cause }: Status): void {
  Object.assign(find("#status"), { textContent: STATES[state], className: state, title: cause?.message ?? "" });
}

function notice(text: string): void {
  messages.appendChild(document.createElement("aside")).textContent = text;
}

function oldestOffset(): string {
  return messages.querySelector("article")?.dataset.offset ?? "0";
}

function find<Found extends HTMLElement>(selector: string, parent: ParentNode = document): Found {
  return parent.querySelector(selector) as Found;
}

find(name ? "main" : "#join").hidden = false;
if (name) chat().catch((error) => notice(`The chat has ended: ${error.message}. Reload the page to try again.`));
else find("#name").focus();
