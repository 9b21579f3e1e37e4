// Plays transcripts of literal frames on a WebSocket. It shares no code with the client.
//
//   > FRAME    is sent
//   < FRAME    is the next answer, or the next notification of that method
//   * ID EVENT is the next event of a stream, however the server packs its events
//
// An indented line continues the line before it. The server may add fields to an object. In an expectation,
// "$name" takes any text, and "#name" any decimal string; later lines repeat that value. "<text>", "<decimal>",
// "<number>" and "<absent>" only check a form.

import assert from "node:assert/strict";
import { once } from "node:events";
import { WebSocket } from "ws";

/** Only a test that fails waits so long. */
const WAIT_MS = 90_000;

const isText = (value: unknown) => typeof value === "string";
const isDecimal = (value: unknown) => isText(value) && /^\d+$/.test(value);
const FORMS = new Map<unknown, (value: unknown) => boolean>([
  ["<text>", isText],
  ["<decimal>", isDecimal],
  ["<number>", (value) => typeof value === "number"],
  ["<absent>", (value) => value === undefined],
]);

export class Transcript {
  readonly socket: WebSocket;
  /** Resolves to the close code. */
  readonly closed: Promise<number>;
  readonly #values = new Map<string, unknown>();
  /** A source is `answer`, the method of a notification, or the id of a stream. */
  readonly #unread: { source: string; message: unknown }[] = [];

  private constructor(socket: WebSocket) {
    this.socket = socket;
    this.closed = new Promise((resolve) => socket.once("close", resolve));
    socket.on("message", (data, isBinary) => {
      assert.ok(!isBinary);
      this.#receive(String(data));
    });
  }

  static async open(url: string | URL, protocol: string): Promise<Transcript> {
    const transcript = new Transcript(new WebSocket(url, protocol));
    await once(transcript.socket, "open");
    return transcript;
  }

  async play(lines: string): Promise<void> {
    for (const line of lines.trim().split(/\n\s*(?=[<>*] )/)) {
      const text = line.slice(2);
      if (line.startsWith(">")) {
        this.socket.send(text.replace(/"([$#]\w+)"/g, (_, name) => JSON.stringify(this.#values.get(name))));
        continue;
      }

      const start = text.indexOf("{");
      const expected = JSON.parse(text.slice(start));
      const found = await this.#next(text.slice(0, start).trim() || expected.method || "answer");
      assert.ok(this.#fits(found, expected), `expected ${text}\nbut got  ${JSON.stringify(found)}`);
    }
  }

  #receive(text: string): void {
    const message = JSON.parse(text);
    assert.equal(message.jsonrpc, "2.0");
    if (message.method !== "events") {
      this.#unread.push({ source: message.method ?? "answer", message });
      return;
    }

    for (const event of message.params.events) {
      // These can come at any time.
      if (event.event === "progress" || event.event === "trouble") continue;
      this.#unread.push({ source: JSON.stringify(message.params.stream), message: event });
    }
  }

  async #next(source: string): Promise<unknown> {
    const signal = AbortSignal.timeout(WAIT_MS);
    for (;;) {
      const index = this.#unread.findIndex((unread) => unread.source === source);
      if (index >= 0) return this.#unread.splice(index, 1)[0]?.message;
      await once(this.socket, "message", { signal });
    }
  }

  #fits(found: unknown, expected: unknown): boolean {
    if (isText(expected) && /^[$#]/.test(expected)) {
      if (!this.#values.has(expected)) this.#values.set(expected, found);
      const hasForm = expected.startsWith("#") ? isDecimal : isText;
      return hasForm(found) && found === this.#values.get(expected);
    }
    if (typeof expected !== "object" || expected === null) return FORMS.get(expected)?.(found) ?? found === expected;

    if (typeof found !== "object" || found === null) return false;
    if (Array.isArray(expected) && Reflect.get(found, "length") !== expected.length) return false;
    return Object.entries(expected).every(([name, inner]) => this.#fits(Reflect.get(found, name), inner));
  }
}
