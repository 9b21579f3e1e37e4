// Subscriptions and watches that resume across reconnects. A stream tracks two positions: the last event received,
// after which the server resumes, and the last event that the application read, which is exposed as `position`.

import type { Receiver } from "./call.js";
import type { Calls } from "./calls.js";
import { type KvError, mayPass } from "./errors.js";
import type { CallbackOptions, CallOptions } from "./options.js";
import { callback, check, type Params, type Rules } from "./params.js";
import { readError } from "./results.js";
import { backoffMs, type Timer } from "./time.js";
import type * as wire from "./wire.js";

/**
 * Limits on the number and total size of a stream's unread events. A WebSocket has no backpressure, so at either limit
 * the stream is cancelled on the server, and resumes once all buffered events have been read.
 */
const MOST_EVENTS = 1024;
const MOST_CHARACTERS = 4 << 20;

/**
 * A stream of events to read with `for await`. The loop exits normally only on `break` or `close()`. If the stream ends
 * for any other reason, the loop throws.
 */
export interface Stream<Event> extends AsyncIterableIterator<Event>, AsyncDisposable {
  /** The position after the last event read. To resume, pass it to `subscribe` as `from`, or to `watch` as `after`. */
  readonly position: string;
  close(): void;
}

export interface Source<Event> {
  method: "subscribe" | "watch";
  params: Params;
  /** Returns the request parameters to override when the stream resumes from `position`. */
  resume(position: string): Params;
  /** Decodes an event. Returns `undefined` if the event only advances the stream's position. */
  read(event: wire.Event): Event | undefined;
}

/** Implements both overloads of `subscribe` and `watch`: options only, or a callback followed by options. */
export function startStream<Event>(
  calls: Calls,
  sourceOf: (options: CallOptions, rules?: Rules) => Source<Event>,
  first: CallOptions | ((event: Event) => unknown),
  second?: CallOptions,
): Promise<Stream<Event>> | (() => void) {
  async function open(options: CallOptions): Promise<Stream<Event>> {
    check(typeof second !== "function", "a callback", "the first argument");
    return new ResumingStream(calls, sourceOf(options), options.signal).open(options.timeout);
  }
  if (typeof first !== "function") return open(first);

  check(second !== undefined, "the options", 'given, such as { key: "a" }');
  return followStream(calls, sourceOf(second, { onError: callback }), first, second);
}

/**
 * Opens a stream and passes its events to a callback. Returns a function that stops the stream immediately, even if it
 * is not open yet.
 */
function followStream<Event>(
  calls: Calls,
  source: Source<Event>,
  onEvent: (event: Event) => unknown,
  { timeout, signal, onError }: CallOptions & CallbackOptions,
): () => void {
  const { connection } = calls;
  const stream = new ResumingStream(calls, source, signal);
  let isStopped = false;
  const isWanted = () => !isStopped && !signal?.aborted && connection.ended?.kind !== "Closed";

  async function follow(): Promise<void> {
    for await (const event of await stream.open(timeout)) {
      try {
        if (isWanted()) await onEvent(event);
      } catch (error) {
        // A malformed message from one sender must not end the subscription.
        connection.log(`the callback of ${source.method} threw ${error}`);
      }
    }
  }

  follow().catch((error) => {
    if (!isWanted()) return;

    if (onError) onError(error);
    else connection.log(`${source.method} has ended: ${error}`);
  });
  return () => {
    isStopped = true;
    stream.close();
  };
}

class ResumingStream<Event> implements Stream<Event>, Receiver {
  position = "";

  readonly #calls: Calls;
  readonly #source: Source<Event>;
  readonly #signal: AbortSignal | undefined;
  readonly #onAbort = () => this.abort(this.#signal?.reason);
  /** Aborted when the stream ends. The abort reason is the error that readers receive. */
  readonly #life = new AbortController();
  readonly #readers: (() => void)[] = [];
  #unread: { event: Event; position: string; characters: number }[] = [];
  #characters = 0;
  #received = "";
  #id: number | undefined;
  #failures = 0;
  #trouble: KvError | undefined;
  #retry: Timer | undefined;
  #isPaused = false;
  #isClosed = false;

  constructor(calls: Calls, source: Source<Event>, signal: AbortSignal | undefined) {
    this.#calls = calls;
    this.#source = source;
    this.#signal = signal;
    signal?.addEventListener("abort", this.#onAbort);
    if (signal?.aborted) this.#onAbort();
  }

  /** Prevents Vue from wrapping the stream in a reactive proxy, which could not access its private fields. */
  get [Symbol.toStringTag](): string {
    return "Stream";
  }

  /** Opens the stream on the server. When resuming, `place` holds the parameters that select the resume position. */
  async open(timeout?: number, place?: Params): Promise<this> {
    const { method, params } = this.#source;
    const manner = { patient: true, continues: !!place, receiver: this };
    try {
      await this.#calls.run(method, { ...params, ...place }, { timeout, signal: this.#life.signal }, manner);
      return this;
    } catch (error) {
      this.#end(error);
      throw error;
    }
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async next(): Promise<IteratorResult<Event>> {
    while (!this.#isClosed) {
      const first = this.#unread.shift();
      if (first) {
        this.position = first.position;
        this.#characters -= first.characters;
        if (this.#isPaused && this.#unread.length === 0) this.resume();
        return { done: false, value: first.event };
      }

      if (this.#life.signal.aborted) throw this.#life.signal.reason;
      await new Promise<void>((wake) => this.#readers.push(wake));
    }
    return { done: true, value: undefined };
  }

  return(): Promise<IteratorResult<Event>> {
    this.close();
    return this.next();
  }

  close(): void {
    this.#isClosed = true;
    this.abort(undefined);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  abort(reason: unknown): void {
    this.#unread = [];
    this.#end(reason);
  }

  opened(id: number, place: wire.Place): void {
    this.#advance(place);
    this.#id = id;
  }

  received(events: wire.Event[], size: number): void {
    // Wake readers first, in case this method throws partway through. They only run after it exits.
    this.#wake();

    const characters = Math.ceil(size / events.length);
    for (const raw of events) {
      if (raw.event === "trouble") this.#report(readError(raw.error));
      else if (raw.event === "failed") this.#failed(readError(raw.error));
      else this.#keep(raw, characters);

      if (this.#id === undefined) return;
    }
  }

  resume(): void {
    this.#id = undefined;
    this.#isPaused = false;
    // The rejection can be ignored here: a failure ends the stream, so readers receive the error.
    this.open(undefined, this.#source.resume(this.#received)).catch(() => {});
  }

  #keep(raw: wire.Event, characters: number): void {
    const event = this.#source.read(raw);
    if (event) {
      this.#unread.push({ event, position: this.#received, characters });
      this.#characters += characters;
    }
    this.#advance(raw);
    this.#failures = 0;

    if (this.#unread.length >= MOST_EVENTS || this.#characters >= MOST_CHARACTERS) {
      this.#isPaused = true;
      this.#cancel();
    }
  }

  /** Records a position received from the server. It becomes `position` once all buffered events have been read. */
  #advance(place: wire.Place): void {
    this.#calls.connection.recovered(this.#trouble);
    this.#received = place.position ?? place.token ?? this.#received;
    const newest = this.#unread.at(-1) ?? this;
    newest.position = this.#received;
  }

  #report(error: KvError): void {
    this.#trouble = error;
    this.#calls.connection.report(error);
  }

  #failed(error: KvError): void {
    if (!mayPass(error)) {
      this.#end(error);
      return;
    }

    this.#cancel();
    this.#report(error);
    this.#retry = setTimeout(() => this.resume(), (error.retryAfterMs ?? 0) + backoffMs(this.#failures++));
  }

  #cancel(): void {
    if (this.#id !== undefined) this.#calls.cancel(this.#id);
    this.#id = undefined;
  }

  /** Ends the stream. Readers receive any buffered events, and then `reason` is thrown. */
  #end(reason: unknown): void {
    this.#cancel();
    clearTimeout(this.#retry);
    this.#signal?.removeEventListener("abort", this.#onAbort);
    this.#calls.receivers.delete(this);
    this.#life.abort(reason);
    this.#wake();
  }

  #wake(): void {
    for (const wake of this.#readers.splice(0)) wake();
  }
}
