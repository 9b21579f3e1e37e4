// Maintains one open, authenticated socket. Each connection attempt fetches a ticket, opens a socket to the next
// server, and sends `hello`. The ticket is fetched first because the server waits only briefly for it.
//
// The client sends no heartbeats, because browsers throttle timers in hidden pages. It relies on the server's
// heartbeats, and probes the connection only while a call is waiting for a response.

import { KvError } from "./errors.js";
import type { ConnectOptions, Status } from "./options.js";
import { readError } from "./results.js";
import { readTicket } from "./tickets.js";
import {
  ATTEMPT_MS,
  backoffMs,
  SILENCE_MS,
  STABLE_MS,
  STABLE_TICKET_MS,
  stopwatch,
  type Timer,
  TROUBLE_MS,
} from "./time.js";
import type * as wire from "./wire.js";

const HELLO_ID = 0;

export type Socket = WebSocket & { terminate?(): void };

export interface Listener {
  connected(hello: wire.Hello): void;
  received(frame: wire.Frame, size: number): void;
  /**
   * Handles a disconnect and takes ownership of the socket, which may still be open. If `isClean` is true, the server
   * guarantees that no unanswered call took effect.
   */
  disconnected(cause: KvError | undefined, socket: Socket | undefined, isClean: boolean): void;
}

export function requestText(id: number, method: string, params: object): string {
  return JSON.stringify({ jsonrpc: "2.0", id, method, params });
}

export class Connection {
  status: Status;
  /** The server's handshake response, or `undefined` while the client is not connected. */
  hello: wire.Hello | undefined;
  /** The error that permanently closed the client, or `undefined` if it is not closed. */
  ended: KvError | undefined;
  /** The error that ended the last connection or connection attempt. It is cleared when the client reconnects. */
  outage: KvError | undefined;

  readonly #urls: string[];
  readonly #options: ConnectOptions;
  readonly #listener: Listener;
  /** Timers that abandon the connection or attempt, keyed by the reason they report. Any progress clears them all. */
  readonly #deadlines = new Map<string, Timer>();
  #turn: number;
  #failures = 0;
  #attempt: AbortController | undefined;
  #socket: Socket | undefined;
  #pause: Timer | undefined;
  #trouble: Timer | undefined;
  /** What the server's latest message announced: that a large message follows, or that the socket will close. */
  #next: "long" | "close" | undefined;
  #connectedMs = stopwatch();

  // Connection attempts continue while offline, because the browser may be wrong and a local server still works.
  readonly #onOffline = () => this.hello && this.giveUp("the device is offline");
  readonly #onOnline = () => this.hello || this.restart();

  constructor(urls: string[], options: ConnectOptions, listener: Listener) {
    this.#urls = urls;
    this.#options = options;
    this.#listener = listener;
    this.#turn = Math.floor(Math.random() * urls.length);
    this.status = { state: "connecting", url: this.#url };
    globalThis.addEventListener?.("offline", this.#onOffline);
    globalThis.addEventListener?.("online", this.#onOnline);

    // The application's callbacks may reference the client, so they must not run before `connect` returns.
    queueMicrotask(() => this.restart());
  }

  get #url(): string {
    return this.#urls[this.#turn % this.#urls.length] as string;
  }

  /**
   * Whether requests can be sent. This is false while the socket is closing, because it would discard requests and
   * needlessly leave their outcome unknown.
   */
  get isOpen(): boolean {
    return this.hello !== undefined && this.#socket?.readyState === 1;
  }

  send(text: string): void {
    if (this.isOpen) this.#socket?.send(text);
  }

  /**
   * Cancels a stream on the server. Every server version responds immediately, regardless of its limits. The response
   * is ignored, so the request id does not matter.
   */
  cancel(stream: number): void {
    this.send(requestText(HELLO_ID, "cancel", { stream }));
  }

  /** Reconnects unless there is progress within `ms`. An existing deadline with the same reason is left unchanged. */
  giveUpAfter(ms: number, reason: string): void {
    const timer = this.#deadlines.get(reason) ?? setTimeout(() => this.giveUp(reason), ms);
    this.#deadlines.set(reason, timer);
  }

  /**
   * Sends a liveness probe, and reconnects if no message arrives within `withinMs`. This distinguishes a dead link from
   * a slow cluster.
   */
  probe(withinMs: number): void {
    const reason = "the connection is unresponsive";
    if (this.#deadlines.has(reason) || this.#next === "long") return;

    // No stream uses the id of the `hello` request, so this only triggers a response.
    this.cancel(HELLO_ID);
    this.giveUpAfter(withinMs, reason);
  }

  /** Starts a new connection attempt immediately. No request may be in flight: there is no error to fail it with. */
  restart(): void {
    this.#failures = 0;
    this.#disconnect();
    this.#connect();
  }

  giveUp(reason: string): void {
    this.reconnect(new KvError("Unavailable", reason));
  }

  /** Abandons the current socket or connection attempt, and tries the next server after a backoff. */
  reconnect(cause: KvError): void {
    const isClean = this.#next === "close";
    if (this.hello && this.#connectedMs() >= (isClean ? STABLE_TICKET_MS : STABLE_MS)) this.#failures = 0;

    this.#disconnect(cause);
    this.outage = cause;
    this.#pause = setTimeout(
      () => {
        this.#turn++;
        this.#connect();
      },
      backoffMs(this.#failures++),
    );
    this.report(cause, "disconnected");
  }

  close(cause: KvError): void {
    if (this.ended) return;

    this.ended = cause;
    globalThis.removeEventListener?.("offline", this.#onOffline);
    globalThis.removeEventListener?.("online", this.#onOnline);
    this.#disconnect(cause);
    this.report(cause, "closed");
  }

  log(line: string): void {
    const { logger = console.warn } = this.#options;
    logger(`kv: ${line}`);
  }

  /**
   * Updates the status and notifies the application. The callbacks run in a microtask, so that they can neither observe
   * nor interrupt a partial state change.
   */
  report(cause?: KvError, state = this.status.state): void {
    const { onStatus } = this.#options;
    const status = { state, url: this.#url, cause };
    this.status = status;

    clearTimeout(this.#trouble);
    if (cause && state === "connected") this.#trouble = setTimeout(() => this.recovered(cause), TROUBLE_MS);

    queueMicrotask(() => {
      if (cause && cause.kind !== "Closed") this.log(`${state} (${status.url}): ${cause.message}`);
      try {
        onStatus?.(status);
      } catch (error) {
        this.log(`onStatus threw ${error}`);
      }
    });
  }

  /** Clears a temporary error from the status, unless a later report has already replaced it. */
  recovered(cause: KvError | undefined): void {
    if (cause && cause === this.status.cause) this.report();
  }

  async #connect(): Promise<void> {
    if (this.ended) return;

    this.#attempt = new AbortController();
    const { signal } = this.#attempt;
    const { ticket } = this.#options;
    const ageMs = stopwatch();
    this.report(undefined, "connecting");
    this.giveUpAfter(ATTEMPT_MS, "the function `ticket` did not return in time");

    try {
      const fetched = typeof ticket === "string" ? ticket : await ticket(signal);
      if (!signal.aborted) this.#open(readTicket(fetched), ageMs);
    } catch (cause) {
      if (signal.aborted) return;

      if (cause instanceof KvError && cause.kind === "Denied") this.close(cause);
      else this.reconnect(new KvError("Unavailable", `can't get a ticket or a socket: ${cause}`, { cause }));
    }
  }

  #open(ticket: string, ageMs: () => number): void {
    const socket = new (this.#options.WebSocket ?? WebSocket)(this.#url, "kv.v1") as WebSocket;
    this.#socket = socket;
    this.#expectNothing();
    this.giveUpAfter(ATTEMPT_MS, "the server did not answer in time");

    const on = <Name extends keyof WebSocketEventMap>(name: Name, handle: (event: WebSocketEventMap[Name]) => void) => {
      socket.addEventListener(name, (event) => {
        if (this.#socket === socket) handle(event);
      });
    };
    on("open", () => socket.send(requestText(HELLO_ID, "hello", { ticket })));
    on("close", ({ code, reason }) => this.giveUp(`the connection closed with ${code} ${reason}`.trim()));
    on("error", (event) => {
      // Browsers don't expose the cause of a WebSocket error to scripts.
      const reason = (event as ErrorEvent).message || "check the address, the certificate and the server's --origins";
      this.giveUp(`the connection failed: ${reason}`);
    });

    on("message", ({ data }) => {
      if (this.hello) this.#heard();
      try {
        const frame: wire.Frame = JSON.parse(data);
        this.#next = frame.params?.next;
        if (this.hello || frame.method) this.#listener.received(frame, data.length);
        else if (frame.error) this.#refused(readError(frame.error), ageMs());
        else if (frame.id === HELLO_ID) this.#greeted(frame.result as wire.Hello);
      } catch (cause) {
        this.reconnect(new KvError("Internal", `the server's message can't be read: ${cause}`, { cause }));
      }
    });
  }

  #refused(error: KvError, ticketAgeMs: number): void {
    // Only the rejection of a fresh ticket is fatal. An older ticket may have expired while the machine was asleep.
    const isFresh = ticketAgeMs <= 2 * ATTEMPT_MS;
    if (isFresh && (error.kind === "Denied" || error.kind === "Invalid")) this.close(error);
    else this.reconnect(error);
  }

  #greeted(hello: wire.Hello): void {
    this.hello = hello;
    this.outage = undefined;
    this.#connectedMs = stopwatch();
    this.#heard();
    this.report(undefined, "connected");
    this.#listener.connected(hello);
  }

  #heard(): void {
    this.#expectNothing();
    this.giveUpAfter(SILENCE_MS, "the server is unresponsive");
  }

  #expectNothing(): void {
    for (const timer of this.#deadlines.values()) clearTimeout(timer);
    this.#deadlines.clear();
    this.#next = undefined;
  }

  #disconnect(cause?: KvError): void {
    const socket = this.#socket;
    this.#socket = undefined;
    this.hello = undefined;
    this.#listener.disconnected(cause, socket, this.#next === "close");

    clearTimeout(this.#pause);
    this.#expectNothing();
    this.#attempt?.abort();
  }
}
