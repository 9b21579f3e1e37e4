// Carries calls across connections: it queues, sends, repeats and ends them.
//
// A call is `ready` until one of the server's slots is free, and then holds that slot until it is answered. This is
// also true if its caller has given up, because the server still counts the call.
//
// A refused call is repeated. After a break only reads and publishes are, since the server deduplicates no other write.
// The publishes to a topic form a lane, of which only the first is under way. Otherwise a later publish could overtake
// one that must be repeated.

import { toBytes } from "./bytes.js";
import { Connection, type Listener, requestText } from "./connection.js";
import { isTemporary, KvError, mayPass, unknownOutcome } from "./errors.js";
import type { CallOptions, ConnectOptions } from "./options.js";
import type { Params } from "./params.js";
import { readError } from "./results.js";
import { backoffMs, stopwatch, type Timer } from "./time.js";
import type * as wire from "./wire.js";

const DEFAULT_TIMEOUT_MS = 10_000;
/** Beyond so many unfinished calls, or so much of their text, a new call fails with `Overloaded`. */
const MOST_CALLS = 10_000;
const MOST_CHARACTERS = 64 << 20;
/** The server must answer by this share of the time earlier, so that a definite refusal arrives before the timeout. */
const MARGIN = 0.1;
/** An answer is overdue so long after the timeout. Each attempt adds this again, in case the network is just slow. */
const GRACE_MS = 5_000;
const READS = ["get", "scan", "watch", "subscribe", "history", "describe_topic"];
/** This call is not sent. It ends as soon as it could be. */
export const READY = "ready";

/** A stream, as the calls see it. */
export interface Receiver {
  opened(id: number, place: wire.Place): void;
  received(events: wire.Event[], size: number): void;
  interrupted(): void;
  abort(reason: unknown): void;
}

interface Manner {
  /** The call has no timeout unless its options give one. */
  patient?: boolean;
  /** The call continues a stream or a scan, which a full queue must not end. */
  continues?: boolean;
  receiver?: Receiver;
}

interface Call extends Manner {
  method: string;
  params: Params;
  signal: AbortSignal | undefined;
  characters: number;
  timeoutMs: number;
  elapsedMs(): number;
  resolve(result: unknown): void;
  reject(reason: unknown): void;
  /** Removes the call's timer and its listener for an abort. */
  disarm(): void;
  attempts: number;
  refusals: number;
  refusal?: KvError;
  pause?: Timer;
  lane?: Set<Call>;
  isSent?: boolean;
  isAbandoned?: boolean;
  /** An earlier attempt of this write may have taken effect. */
  isUncertain?: boolean;
  /** The ticket's user at the last attempt. */
  user?: string;
}

function isWrite(call: Call): boolean {
  return !READS.includes(call.method);
}

function mayRepeat(call: Call): boolean {
  return !call.isAbandoned && (!call.isUncertain || call.method === "publish");
}

export class Calls implements Listener {
  readonly connection: Connection;
  /** All streams that count against the server's limit, including those that will resume. */
  readonly receivers = new Set<Receiver>();

  readonly #timeoutMs: number;
  readonly #unfinished = new Set<Call>();
  readonly #lanes = new Map<unknown, Set<Call>>();
  readonly #sent = new Map<number, Call>();
  /** Refused calls keep their slots while they pause, so that a long queue does not storm a busy server. */
  readonly #pausing = new Set<Call>();
  readonly #streams = new Map<number, Receiver>();
  #ready = new Set<Call>();
  #characters = 0;
  #lastId = 0;
  #isLeaving = false;

  constructor(urls: string[], options: ConnectOptions) {
    this.#timeoutMs = options.timeout ?? DEFAULT_TIMEOUT_MS;
    this.connection = new Connection(urls, options, this);
  }

  throwIfEnded(signal?: AbortSignal): void {
    if (signal?.aborted) throw signal.reason;
    if (this.connection.ended) throw this.connection.ended;
  }

  run<Result>(method: string, params: Params, { timeout, signal }: CallOptions, manner: Manner = {}): Promise<Result> {
    return new Promise((resolve, reject) => {
      this.throwIfEnded(signal);
      const characters = JSON.stringify(params).length;
      const isFull = this.#unfinished.size >= MOST_CALLS || this.#characters >= MOST_CHARACTERS;
      if (isFull && !manner.continues) throw new KvError("Overloaded", "the client's queue is full; await some calls");

      const timeoutMs = timeout ?? (manner.patient ? Infinity : this.#timeoutMs);
      const abandon = (reason: unknown) => {
        this.#fail(call, reason);
        this.#pump();
      };
      const abort = () => abandon(signal?.reason);
      const timer = timeoutMs < Infinity ? setTimeout(() => abandon(this.#timedOut(call)), timeoutMs) : undefined;
      signal?.addEventListener("abort", abort);

      const call: Call = {
        ...manner,
        method,
        params,
        signal,
        characters,
        timeoutMs,
        elapsedMs: stopwatch(),
        attempts: 0,
        refusals: 0,
        resolve,
        reject,
        disarm() {
          clearTimeout(timer);
          signal?.removeEventListener("abort", abort);
        },
      };
      this.#enqueue(call);
      this.#pump();
    });
  }

  cancel(stream: number): void {
    this.#streams.delete(stream);
    this.connection.send(requestText(++this.#lastId, "cancel", { stream }));
  }

  connected(): void {
    this.#pump();
  }

  received(frame: wire.Frame, size: number): void {
    if (frame.method === "events" && frame.params) {
      this.#streams.get(frame.params.stream)?.received(frame.params.events, size);
      return;
    }

    if (frame.method === "leave") this.#isLeaving = true;
    else if (typeof frame.id === "number") this.#answered(frame.id, frame);
    // An error without an id leaves some call unanswered for good.
    else if (frame.error) this.connection.reconnect(readError(frame.error));

    if (this.#isLeaving && this.#sent.size === 0) {
      this.connection.reconnect(new KvError("Unavailable", "the server is draining"));
    }
    this.#pump();
  }

  disconnected(cause: KvError): void {
    const repeated = [];
    for (const call of this.#sent.values()) {
      call.isSent = false;
      call.isUncertain = isWrite(call);
      if (mayRepeat(call)) repeated.push(call);
      else this.#fail(call, cause);
    }
    this.#sent.clear();
    this.#ready = new Set([...repeated, ...this.#ready]);
    this.#isLeaving = false;

    for (const receiver of this.#streams.values()) receiver.interrupted();
    this.#streams.clear();
  }

  closed(cause: KvError): void {
    for (const call of this.#unfinished) this.#fail(call, cause);
    for (const receiver of this.receivers) receiver.abort(cause);
  }

  #enqueue(call: Call): void {
    this.#unfinished.add(call);
    this.#characters += call.characters;

    if (call.method === "publish") {
      call.lane = this.#lanes.get(call.params.topic) ?? new Set();
      this.#lanes.set(call.params.topic, call.lane.add(call));
      if (call.lane.size > 1) return;
    }
    this.#ready.add(call);
  }

  /** Sends ready calls while the server has slots for them. */
  #pump(): void {
    const { hello, isOpen } = this.connection;
    if (!hello || !isOpen || this.#isLeaving) return;

    for (const call of this.#ready) {
      if (this.#sent.size + this.#pausing.size >= hello.limits.open_calls) return;

      this.#ready.delete(call);
      try {
        if (call.method === READY) this.#succeed(call, hello);
        else this.#send(call, hello);
      } catch (error) {
        this.#fail(call, error);
      }
    }
  }

  #send(call: Call, { user, limits }: wire.Hello): void {
    // Calls that share a signal hear of its abort one after the other.
    this.throwIfEnded(call.signal);

    // The call's timer is late if the machine has slept, and the topic may have forgotten a publish's id by now.
    const leftMs = call.timeoutMs < Infinity ? call.timeoutMs - call.elapsedMs() : DEFAULT_TIMEOUT_MS;
    if (leftMs <= 0) throw this.#timedOut(call);
    // A write that is sent at the last moment would turn a clean failure into an unknown outcome.
    if (isWrite(call) && !call.isUncertain && leftMs < call.timeoutMs * MARGIN) throw this.#timedOut(call);
    // Each user has separate deduplication ids.
    if (call.isUncertain && call.user !== user) throw new KvError("Denied", "the new ticket names another user");

    const id = ++this.#lastId;
    const timeout = `${Math.ceil(leftMs * (1 - MARGIN))}ms`;
    const text = requestText(id, call.method, { ...call.params, timeout, resend: call.isUncertain || undefined });
    // The server would close the socket. A character has at most three bytes, so most requests need no count.
    if (3 * text.length > limits.request_bytes && toBytes(text).length > limits.request_bytes) {
      throw new KvError("Invalid", `the request is longer than the server's ${limits.request_bytes} bytes; send less`);
    }

    if (call.receiver && !this.receivers.has(call.receiver)) {
      if (this.receivers.size >= limits.streams) {
        throw new KvError("Overloaded", `a client may have ${limits.streams} subscriptions and watches; close some`);
      }
      this.receivers.add(call.receiver);
    }

    call.attempts++;
    this.connection.send(text);
    this.connection.expectFrame(leftMs + GRACE_MS * call.attempts);
    this.#sent.set(id, call);
    call.isSent = true;
    call.user = user;
  }

  #answered(id: number, frame: wire.Frame): void {
    const call = this.#sent.get(id);
    if (!call) return;

    const error = frame.error && readError(frame.error);
    if (call.receiver && !error) {
      // The stream's first events may be handled before any promise settles.
      this.#streams.set(id, call.receiver);
      if (call.isAbandoned) this.cancel(id);
      else call.receiver.opened(id, frame.result as wire.Place);
    }

    this.#sent.delete(id);
    call.isSent = false;
    if (error) this.#refused(call, error);
    else this.#succeed(call, frame.result);
  }

  #refused(call: Call, error: KvError): void {
    const pauseMs = (error.retryAfterMs ?? 0) + backoffMs(call.refusals++);
    const hasTime = call.elapsedMs() + pauseMs < call.timeoutMs * (1 - MARGIN);
    const isUseful = call.patient ? mayPass(error) : isTemporary(error);
    if (error.outcome === "Unknown") call.isUncertain = isWrite(call);
    if (!mayRepeat(call) || !isUseful || !hasTime) {
      this.#fail(call, error);
      return;
    }

    // A patient call may be refused forever, so it must neither go unnoticed nor keep a slot.
    if (call.patient) this.connection.report(error);
    else this.#pausing.add(call);

    call.refusal = error;
    call.pause = setTimeout(() => {
      this.#pausing.delete(call);
      this.#ready = new Set([call, ...this.#ready]);
      this.#pump();
    }, pauseMs);
  }

  #timedOut(call: Call): KvError {
    const cause = this.connection.outage ?? call.refusal;
    const reason = cause?.message ?? "set a longer timeout, or start fewer calls at once";
    return new KvError("Timeout", `${call.method} timed out after ${call.timeoutMs} ms: ${reason}`, { cause });
  }

  #succeed(call: Call, result: unknown): void {
    this.connection.recovered(call.refusal);
    call.resolve(result);
    this.#finish(call);
  }

  #fail(call: Call, reason: unknown): void {
    const mayHaveWritten = call.isUncertain || (call.isSent && isWrite(call));
    call.reject(mayHaveWritten ? unknownOutcome(reason) : reason);
    call.isAbandoned = true;

    if (call.isSent) call.disarm();
    else this.#finish(call);
  }

  /** Frees all that the call holds, and lets the next publish of its lane go. */
  #finish(call: Call): void {
    call.disarm();
    clearTimeout(call.pause);
    this.#unfinished.delete(call);
    this.#ready.delete(call);
    this.#pausing.delete(call);
    this.#characters -= call.characters;
    if (!call.lane) return;

    const [first, second] = call.lane;
    call.lane.delete(call);
    if (!second) this.#lanes.delete(call.params.topic);
    else if (call === first) this.#ready.add(second);
  }
}
