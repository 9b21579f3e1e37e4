// Carries calls across connections: it queues, sends, repeats and ends them.
//
// A call is `ready` until one of the server's slots is free, and then holds that slot until it is answered. This is
// also true if its caller has given up, because the server still counts the call.
//
// A refused call is repeated. After a break only reads and publishes are, since the server deduplicates no other write.
// lanes.ts keeps writes in order, and requests.ts lets several calls share a request and its slot.
//
// The waiting writes of a key go out together as a chain, in which each request names the one that it follows. The
// server runs them in turn, and refuses the rest of the chain after a write that the client may repeat.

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
import { chainLength, pack, type Request, unpack } from "./requests.js";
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

/** Beyond so many unfinished calls, or so much of their text, a new call fails with `Overloaded`. */
const MOST_CALLS = 10_000;
const MOST_CHARACTERS = 64 << 20;

interface Sent extends Request {
  characters: number;
  probe?: Timer;
}

/** In a backlog, all puts would wait until their last moment. Older ones give way, so that the newest lands. */
function yieldsToNewerPut(call: Call, hello: wire.Hello): boolean {
  const isBacklog = queueOf(call).size > (call.refusal ? 1 : chainLength(hello));
  const isLate = timeLeftMs(call) < call.timeoutMs / 4;
  return call.method === "put" && isLate && isBacklog && isFirst(call) && hasNewerPut(call);
}

export class Calls implements Listener {
  readonly connection: Connection;
  /** All streams that count against the server's limit, including those that will resume. */
  readonly receivers = new Set<Receiver>();

  readonly #timeoutMs: number;
  readonly #unfinished = new Set<Call>();
  readonly #lanes = new Map<string, Lane>();
  /** Refused calls keep their slots while they pause, so that a long queue does not storm a busy server. */
  readonly #pausing = new Set<Call>();
  readonly #streams = new Map<number, Receiver>();
  /** For each socket with stranded writes, the function that reviews them. */
  readonly #reviews = new Set<() => void>();
  /** The unanswered requests of the current socket. */
  #sent = new Map<number, Sent>();
  #ready = new Set<Call>();
  #characters = 0;
  #lastId = 0;
  /** The user of the latest connection. */
  #user: string | undefined;
  /** Ends the connection once all requests are answered. No new ones are sent meanwhile. */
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

  /** Moves to a new connection once the requests are answered. */
  renewConnection(): void {
    // Before the first connection, nothing shows whether the next ticket is of the same user.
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
    // An error without an id leaves some call unanswered for good.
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
   * Moves the requests of a former socket to the next one. Writes that can't be resent wait where they are, since the
   * socket may only be stalled. It is closed once none of them is worth the wait.
   */
  #strand(requests: Map<number, Sent>, cause: KvError | undefined, socket: Socket | undefined, isClean: boolean): void {
    let isSilent = true;
    let timer: Timer | undefined;

    // On a dead link, a write that used up its time would leave none to the writes behind it.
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
        // Otherwise `ws` keeps the process alive for 30 s, while it waits for a dead server's reply.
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
        // The next review fails the writes.
        socket.close();
      }
    });
    this.#reviews.add(review);
  }

  /** Sends these calls again, before all others. */
  #repeat(calls: Call[]): void {
    this.#ready = new Set([...calls, ...this.#ready]);
    this.#pump();
  }

  #offer(call: Call): void {
    if (!call.isSent && !this.#pausing.has(call) && isFirst(call)) this.#ready.add(call);
  }

  /** Sends ready calls while the server has slots for them. */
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
    let room = mayResend(first) ? 1 : Math.min(chainLength(hello), freeSlots);

    for (const call of chainFrom(first)) {
      // The server may refuse most of a chain, so long values don't go ahead.
      if (previous && this.#sentCharacters() > hello.limits.request_bytes) return;

      try {
        previous = this.#send(call, hello, previous);
      } catch (error) {
        // The calls behind this one may become ready now, and must not be sent here as well.
        this.#fail(call, error);
        return;
      }
      if (--room === 0) return;
    }
  }

  /** Returns the id of the request, which the calls behind this one may share. */
  #send(call: Call, hello: wire.Hello, follows?: number): number {
    // Calls that share a signal hear of its abort one after the other.
    this.throwIfEnded(call.signal);
    if (isTooLate(call) || yieldsToNewerPut(call, hello)) throw this.#timedOut(call);
    if (isWrite(call) && call.user !== this.#user) {
      throw new KvError("Denied", "the new ticket names another user than the write's");
    }

    const request = pack(call, hello);
    // After a timeout a batch is resent for the calls that have time left. Other writes have only this attempt.
    const leftMs = mayResend(call) ? timeLeftMs(call) : Math.max(...request.calls.map(timeLeftMs));

    const { limits } = hello;
    const id = ++this.#lastId;
    const timeout = `${Math.max(1, Math.ceil(leftMs * (1 - MARGIN)))}ms`;
    const resend = call.isUncertain || undefined;
    const text = requestText(id, request.method, { ...request.params, timeout, resend, follows });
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

    const sent = { ...request, characters: text.length };
    this.connection.send(text);
    // This leaves a frozen server sooner than its missing heartbeats would.
    this.connection.giveUpAfter(leftMs + GRACE_MS * (1 + call.breaks), "the server's answer is overdue");
    this.#sent.set(id, sent);
    call.follows = follows;
    for (const member of request.calls) member.isSent = true;

    // An older server's long answer would look like silence.
    if (isWrite(call) || limits.batch_messages) {
      this.#probeEvery(Math.min(Math.max(leftMs / 4, LEAST_PROBE_MS), MOST_PROBE_MS) * (1 + call.breaks), call, sent);
    }
    return id;
  }

  #probeEvery(ms: number, call: Call, sent: Sent): void {
    sent.probe = setTimeout(() => {
      // Leaving early helps only a call that can be resent, or those that wait behind it.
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

    // This throws if the answer is malformed. The request then still counts as under way.
    const answers = unpack(request, frame).map((answer) => (answer?.error ? readError(answer.error) : answer));
    if (first.receiver && !frame.error) {
      // The stream's first events may be handled before any promise settles.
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
    // The first of a lane pauses for all. A write that the server has skipped behind a mistaken one needs no pause.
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

    // A patient call may be refused forever, so it must neither go unnoticed nor keep a slot.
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

  /** Frees all that the call holds, and lets the next calls of its lanes go. */
  #finish(call: Call): void {
    // A resent batch can have calls that have ended.
    if (!this.#unfinished.delete(call)) return;

    call.disarm();
    clearTimeout(call.pause);
    this.#ready.delete(call);
    this.#pausing.delete(call);
    this.#characters -= call.characters;
    for (const next of leaveLanes(this.#lanes, call)) this.#offer(next);
  }
}
