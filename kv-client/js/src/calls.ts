// Queues, sends, retries and completes calls, across reconnects.
//
// The server limits the number of requests in flight. A call waits in the `ready` queue until one of those slots is
// free, then holds the slot until the response arrives. It does so even if the caller has abandoned the call, because
// the server still counts the request.
//
// A call that is rejected with a temporary error is retried. After a lost connection, only reads and publishes are
// resent, because the server does not deduplicate other writes. lanes.ts keeps writes in order, and requests.ts batches
// several calls into one request that takes one slot.
//
// Queued writes to a key are pipelined as a chain, in which each request names its predecessor. The server executes
// them in order. If a write fails with an error that the client may retry, the server rejects the rest of the chain.

import { toBytes } from "./bytes.js";
import {
  type Call,
  isTooLate,
  isWrite,
  type Lane,
  type Manner,
  mayRepeat,
  mayResend,
  READY,
  type Receiver,
  timeLeftMs,
} from "./call.js";
import { Connection, type Listener, requestText, type Socket } from "./connection.js";
import { isTemporary, KvError, mayPass, unknownOutcome } from "./errors.js";
import { chainFrom, hasNewerPut, holdsUp, isFirst, joinLanes, leaveLanes, queueOf } from "./lanes.js";
import type { CallOptions, ConnectOptions } from "./options.js";
import type { Params } from "./params.js";
import { pack, type Request, unpack } from "./requests.js";
import { readError } from "./results.js";
import {
  backoffMs,
  CHARACTERS_PER_MS,
  DEFAULT_TIMEOUT_MS,
  GRACE_MS,
  LEAST_PROBE_MS,
  MARGIN,
  MOST_PROBE_MS,
  REVIEW_MS,
  stopwatch,
  type Timer,
} from "./time.js";
import type * as wire from "./wire.js";

/**
 * Limits on the number of unfinished calls and their total JSON size. Once either limit is reached, new calls fail with
 * `Overloaded`.
 */
const MOST_CALLS = 10_000;
const MOST_CHARACTERS = 64 << 20;

interface Sent extends Request {
  characters: number;
  probe?: Timer;
}

/**
 * Checks whether a backlogged put should time out early in favour of a newer put to the same key. Otherwise every put
 * in the backlog would wait until just before its timeout, leaving no time to store the newest value.
 */
function yieldsToNewerPut(call: Call, hello: wire.Hello): boolean {
  const isBacklog = queueOf(call).size > (call.refusal ? 1 : hello.limits.batch_messages);
  const isLate = timeLeftMs(call) < call.timeoutMs / 4;
  return call.method === "put" && isLate && isBacklog && isFirst(call) && hasNewerPut(call);
}

export class Calls implements Listener {
  readonly connection: Connection;
  /** All streams that count against the server's stream limit, including streams that are waiting to resume. */
  readonly receivers = new Set<Receiver>();

  readonly #timeoutMs: number;
  readonly #unfinished = new Set<Call>();
  readonly #lanes = new Map<string, Lane>();
  /** Rejected calls that are backing off. They keep their slots, so that a long queue does not flood a busy server. */
  readonly #pausing = new Set<Call>();
  readonly #streams = new Map<number, Receiver>();
  /**
   * One callback for each previous socket that still has requests in flight. The callback checks whether those requests
   * are still worth waiting for.
   */
  readonly #reviews = new Set<() => void>();
  /** The requests in flight on the current socket, by request id. */
  #sent = new Map<number, Sent>();
  #ready = new Set<Call>();
  #characters = 0;
  #lastId = 0;
  /** The user that the most recent connection authenticated as. */
  #user: string | undefined;
  /** A callback that closes the connection once no requests are in flight. While it is set, no requests are sent. */
  #leave: (() => void) | undefined;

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
        lanes: [],
        user: this.#user,
        breaks: 0,
        refusals: 0,
        resolve,
        reject,
        disarm() {
          clearTimeout(timer);
          signal?.removeEventListener("abort", abort);
        },
      };

      this.#unfinished.add(call);
      this.#characters += characters;
      joinLanes(this.#lanes, call);
      this.#offer(call);
      this.#pump();
    });
  }

  cancel(stream: number): void {
    this.#streams.delete(stream);
    this.connection.cancel(stream);
  }

  /** Reconnects as soon as all requests in flight have been answered. */
  renewConnection(): void {
    // Before the first connection, there is no way to check that the new ticket belongs to the same user.
    for (const call of this.#unfinished) {
      if (isWrite(call) && !call.user) this.#fail(call, new KvError("Denied", "the new ticket may name another user"));
    }

    this.#leave = () => this.connection.restart();
    if (this.#sent.size === 0) this.#leave();
  }

  connected({ user }: wire.Hello): void {
    this.#user = user;
    for (const call of this.#unfinished) call.user ??= user;
    for (const review of this.#reviews) review();
    this.#pump();
  }

  received(frame: wire.Frame, size: number): void {
    if (frame.params?.events) this.#streams.get(frame.params.stream)?.received(frame.params.events, size);
    else if (frame.method === "leave") this.#leave ??= () => this.connection.giveUp("the server is draining");
    else if (typeof frame.id === "number") this.#answered(this.#sent, frame);
    // An error without a request id means that some call will never get a response.
    else if (frame.error) this.connection.reconnect(readError(frame.error));

    if (this.#sent.size === 0) this.#leave?.();
    this.#pump();
  }

  disconnected(cause: KvError | undefined, socket: Socket | undefined, isClean: boolean): void {
    if (this.connection.ended) {
      for (const call of this.#unfinished) this.#fail(call, cause);
      for (const receiver of this.receivers) receiver.abort(cause);
    }

    for (const { probe } of this.#sent.values()) clearTimeout(probe);
    this.#strand(this.#sent, cause, socket, isClean);
    this.#sent = new Map();
    for (const review of this.#reviews) review();
    this.#leave = undefined;

    for (const receiver of this.#streams.values()) receiver.resume();
    this.#streams.clear();
  }

  /**
   * Handles the requests that were in flight on a previous socket. Those that are safe to resend move to the next
   * connection. Other writes keep waiting on the old socket, which may only be stalled. The old socket is closed once
   * no write is worth waiting for.
   */
  #strand(requests: Map<number, Sent>, cause: KvError | undefined, socket: Socket | undefined, isClean: boolean): void {
    let isSilent = true;
    let timer: Timer | undefined;

    // On a dead link, a write that waited for its full timeout would leave no time for the writes queued behind it.
    const givesWay = (call: Call) =>
      isSilent && this.connection.isOpen && timeLeftMs(call) <= call.timeoutMs / 2 && holdsUp(call);
    const waits = (call: Call) => !mayResend(call) && !call.isAbandoned && !givesWay(call);

    const review = () => {
      const mayAnswer = !isClean && socket?.readyState === 1;
      const interrupted = [];
      for (const [id, { calls }] of requests) {
        if (mayAnswer && calls.some(waits)) continue;

        requests.delete(id);
        interrupted.push(...calls);
      }

      for (const call of interrupted) {
        call.isSent = false;
        call.breaks++;
        call.isUncertain ||= isWrite(call) && !isClean;
        if (!mayRepeat(call)) this.#fail(call, cause);
      }
      this.#repeat(interrupted.filter((call) => mayRepeat(call) && isFirst(call)));

      clearTimeout(timer);
      if (requests.size > 0) {
        timer = setTimeout(review, REVIEW_MS);
      } else {
        socket?.close();
        // Without this, `ws` keeps the process alive for 30 s while it waits for a dead server's close frame.
        socket?.terminate?.();
        this.#reviews.delete(review);
      }
    };

    socket?.addEventListener("message", ({ data }) => {
      isSilent = false;
      try {
        this.#answered(requests, JSON.parse(data));
        this.#pump();
      } catch {
        // With the socket closed, the next `review` fails the remaining writes.
        socket.close();
      }
    });
    this.#reviews.add(review);
  }

  /** Requeues `calls` at the front of the ready queue, and sends them if possible. */
  #repeat(calls: Call[]): void {
    this.#ready = new Set([...calls, ...this.#ready]);
    this.#pump();
  }

  #offer(call: Call): void {
    if (!call.isSent && !this.#pausing.has(call) && isFirst(call)) this.#ready.add(call);
  }

  /** Sends calls from the ready queue while the server has free request slots. */
  #pump(): void {
    const { hello, isOpen } = this.connection;
    if (!hello || !isOpen || this.#leave) return;

    for (const call of this.#ready) {
      const freeSlots = hello.limits.open_calls - this.#sent.size - this.#pausing.size;
      if (freeSlots <= 0) return;

      this.#ready.delete(call);
      if (call.method === READY) this.#succeed(call, hello);
      else this.#sendChain(call, hello, freeSlots);
    }
  }

  #sendChain(first: Call, hello: wire.Hello, freeSlots: number): void {
    let previous: number | undefined;
    let room = mayResend(first) ? 1 : Math.min(hello.limits.batch_messages, freeSlots);

    for (const call of chainFrom(first)) {
      // The server may reject most of a chain, so limit the amount of data that is pipelined.
      if (previous && this.#sentCharacters() > hello.limits.request_bytes) return;

      try {
        previous = this.#send(call, hello, previous);
      } catch (error) {
        // Failing this call can move its successors to the ready queue. Stop here so that they are not sent twice.
        this.#fail(call, error);
        return;
      }
      if (--room === 0) return;
    }
  }

  /** Sends `call`, possibly batched with calls queued behind it, and returns the request id. */
  #send(call: Call, hello: wire.Hello, follows?: number): number {
    // Abort listeners run one at a time, so a shared signal may be aborted before this call's listener has run.
    this.throwIfEnded(call.signal);
    if (isTooLate(call) || yieldsToNewerPut(call, hello)) throw this.#timedOut(call);
    if (isWrite(call) && call.user !== this.#user) {
      throw new KvError("Denied", "the new ticket names another user than the one who sent the write");
    }

    const request = pack(call, hello);
    // A publish batch that times out is resent for the calls that still have time. Other writes get only this attempt,
    // so they use the longest remaining timeout.
    const leftMs = mayResend(call) ? timeLeftMs(call) : Math.max(...request.calls.map(timeLeftMs));

    const { limits } = hello;
    const id = ++this.#lastId;
    const timeout = `${Math.max(1, Math.ceil(leftMs * (1 - MARGIN)))}ms`;
    const resend = call.isUncertain || undefined;
    const text = requestText(id, request.method, { ...request.params, timeout, resend, follows });
    // An oversized request would make the server close the socket. A UTF-16 code unit takes at most three bytes in
    // UTF-8, so most requests need not be encoded to check their size.
    if (3 * text.length > limits.request_bytes && toBytes(text).length > limits.request_bytes) {
      throw new KvError("Invalid", `the request is larger than the server's ${limits.request_bytes} bytes; send less`);
    }

    if (call.receiver && !this.receivers.has(call.receiver)) {
      if (this.receivers.size >= limits.streams) {
        throw new KvError("Overloaded", `a client may have ${limits.streams} subscriptions and watches; close some`);
      }
      this.receivers.add(call.receiver);
    }

    const sent = { ...request, characters: text.length };
    this.connection.send(text);
    // This deadline detects a frozen server sooner than the heartbeat timeout would.
    this.connection.giveUpAfter(leftMs + GRACE_MS * (1 + call.breaks), "the server's answer is overdue");
    this.#sent.set(id, sent);
    call.follows = follows;
    for (const member of request.calls) member.isSent = true;

    this.#probeEvery(Math.min(Math.max(leftMs / 4, LEAST_PROBE_MS), MOST_PROBE_MS) * (1 + call.breaks), call, sent);
    return id;
  }

  #probeEvery(ms: number, call: Call, sent: Sent): void {
    sent.probe = setTimeout(() => {
      // Reconnecting early helps only if the call can be resent or other calls are queued behind it.
      const helps = mayResend(call) || holdsUp(call);
      if (helps) this.connection.probe(ms + this.#sentCharacters() / CHARACTERS_PER_MS);
      this.#probeEvery(ms, call, sent);
    }, ms);
  }

  #sentCharacters(): number {
    let sum = 0;
    for (const { characters } of this.#sent.values()) sum += characters;
    return sum;
  }

  #answered(requests: Map<number, Sent>, frame: wire.Frame): void {
    const id = frame.id as number;
    const request = requests.get(id);
    const first = request?.calls[0];
    if (!first) return;

    // This throws if the response is malformed, in which case the request still counts as in flight.
    const answers = unpack(request, frame).map((answer) => (answer?.error ? readError(answer.error) : answer));
    if (first.receiver && !frame.error) {
      // Register the stream synchronously, because its first events may be handled before any promise settles.
      this.#streams.set(id, first.receiver);
      if (first.isAbandoned) this.cancel(id);
      else first.receiver.opened(id, frame.result as wire.Place);
    }

    clearTimeout(request.probe);
    requests.delete(id);
    for (const [index, call] of request.calls.entries()) {
      const answer = answers[index];
      call.isSent = false;
      if (answer instanceof KvError) this.#refused(call, answer);
      else if (answer) this.#succeed(call, answer.result);
      else if (call.isAbandoned) this.#finish(call);
      else this.#offer(call);
    }
  }

  #refused(call: Call, error: KvError): void {
    // Only the first call in a lane backs off, which delays the whole lane. A chained write that the server skipped
    // because its predecessor was invalid needs no backoff.
    const wasSkipped = call.follows && error.kind === "Unavailable";
    const pauseMs = (error.retryAfterMs ?? 0) + (isFirst(call) && !wasSkipped ? backoffMs(call.refusals++) : 0);
    const hasTime = call.elapsedMs() + pauseMs < call.timeoutMs * (1 - MARGIN);
    const isUseful = call.patient ? mayPass(error) : isTemporary(error);
    if (error.outcome === "Unknown") call.isUncertain = isWrite(call);
    if (!mayRepeat(call) || !isUseful || !hasTime) {
      this.#fail(call, error);
      return;
    }

    call.refusal = error;
    if (!isFirst(call)) return;

    // A `patient` call may be retried forever, so report the error and don't hold a slot during the backoff.
    if (call.patient) this.connection.report(error);
    else this.#pausing.add(call);

    call.pause = setTimeout(() => {
      this.#pausing.delete(call);
      this.#repeat([call]);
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

  /** Releases the call's resources and unblocks the next calls in its lanes. */
  #finish(call: Call): void {
    // A resent batch can include calls that already finished.
    if (!this.#unfinished.delete(call)) return;

    call.disarm();
    clearTimeout(call.pause);
    this.#ready.delete(call);
    this.#pausing.delete(call);
    this.#characters -= call.characters;
    for (const next of leaveLanes(this.#lanes, call)) this.#offer(next);
  }
}
