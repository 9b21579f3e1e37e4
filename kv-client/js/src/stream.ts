// A subscription or a watch, which outlives connections. It knows two places: the server continues behind the last
// event that was received, and the application sees the place of the last event that it has read.

import type { Receiver } from "./call.js";
import type { Calls } from "./calls.js";
import { type KvError, mayPass } from "./errors.js";
import type { CallbackOptions, CallOptions } from "./options.js";
import { callback, check, type Params, type Rules } from "./params.js";
import { readError } from "./results.js";
import { backoffMs, type Timer } from "./time.js";
import type * as wire from "./wire.js";

/** A WebSocket can't be paused. With so much unread, the stream is cancelled, and resumes once all is read. */
const MOST_EVENTS = 1024;
const MOST_CHARACTERS = 4 << 20;

/** Events for `for await`. The loop ends normally only by `break` or `close()`. Any other end throws. */
export interface Stream<Event> extends AsyncIterableIterator<Event> {
  /** The place behind the last event that you have read. Pass it to `subscribe` as `from`, or to `watch` as `after`. */
  readonly position: string;
  close(): void;
}

export interface Source<Event> {
  method: "subscribe" | "watch";
  params: Params;
  /** The parameters that change when the stream resumes. */
  resume(position: string): Params;
  /** Returns nothing for an event that only moves the position. */
  read(event: wire.Event): Event | undefined;
}

/** Serves both forms of `subscribe` and `watch`: options alone, or a callback and options. */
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

/** Passes a stream's events to a callback. The returned function ends that at once, even before the stream is open. */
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
        // One sender's malformed message must not end the subscription.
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
  /** Aborted with the reason for the stream's end. */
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

  /** Keeps Vue from wrapping this object in a proxy, which could not read its private fields. */
  get [Symbol.toStringTag](): string {
    return "Stream";
  }

  /** Opens the stream at the server: at its beginning, or with the parameters of a later place. */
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

  abort(reason: unknown): void {
    this.#unread = [];
    this.#end(reason);
  }

  opened(id: number, place: wire.Place): void {
    this.#advance(place);
    this.#id = id;
  }

  received(events: wire.Event[], size: number): void {
    // Readers run only after this function, even if it throws halfway.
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
    // A failure ends the stream, so its readers get the error.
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

  /** The application reaches this place once it has read all that is unread now. */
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

  /** Readers get the unread events, and then the reason. */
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
