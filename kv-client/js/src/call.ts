// The state of one call, from its start to its end.

import type { KvError } from "./errors.js";
import type { Params } from "./params.js";
import type { Timer } from "./time.js";
import { DEFAULT_TIMEOUT_MS, MARGIN } from "./time.js";
import type * as wire from "./wire.js";

/** This call is not sent. It ends as soon as it could be. */
export const READY = "ready";
const READS = [READY, "get", "scan", "watch", "subscribe", "history", "describe_topic"];

/** A stream, as the calls see it. */
export interface Receiver {
  opened(id: number, place: wire.Place): void;
  received(events: wire.Event[], size: number): void;
  /** Opens the stream again, after the server has stopped sending it. */
  resume(): void;
  abort(reason: unknown): void;
}

/** The unfinished writes to a key or a topic, in the order of their calls. */
export interface Lane {
  name: string;
  calls: Set<Call>;
}

export interface Manner {
  /** The call has no timeout unless its options give one. */
  patient?: boolean;
  /** The call continues a stream or a scan, which a full queue must not end. */
  continues?: boolean;
  receiver?: Receiver;
  /** The message can't be stored under the id of a batch. */
  keepsId?: boolean;
  /** The message may go to any partition. */
  spreads?: boolean;
}

export interface Call extends Manner {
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
  lanes: Lane[];
  /** The user who made the call. It is unknown until the client's first connection. */
  user: string | undefined;
  /** The connections that have ended while the call was under way. */
  breaks: number;
  refusals: number;
  refusal?: KvError;
  pause?: Timer;
  /** The call shares no request. */
  goesAlone?: boolean;
  /** The request that the latest attempt followed in a chain. */
  follows?: number;
  isSent?: boolean;
  isAbandoned?: boolean;
  /** An earlier attempt of this write may have taken effect. */
  isUncertain?: boolean;
  /** The id under which the message was last sent, and the messages of that id that may need a resend. */
  batch?: { id: string; calls: Set<Call> };
}

export function isWrite(call: Call): boolean {
  return !READS.includes(call.method);
}

/** The server deduplicates no write but a publish. */
export function mayResend(call: Call): boolean {
  return !isWrite(call) || call.method === "publish";
}

export function mayRepeat(call: Call): boolean {
  return !call.isAbandoned && (!call.isUncertain || mayResend(call));
}

export function timeLeftMs(call: Call): number {
  return call.timeoutMs < Infinity ? call.timeoutMs - call.elapsedMs() : DEFAULT_TIMEOUT_MS;
}

/** The call's timer is late if the machine has slept, and the topic may have forgotten a publish's id by then. */
export function isTooLate(call: Call): boolean {
  // A write that is sent at the last moment would turn a clean failure into an unknown outcome.
  const neededMs = isWrite(call) && !call.isUncertain ? call.timeoutMs * MARGIN : 0;
  return timeLeftMs(call) <= neededMs;
}
