// The state that the client tracks for each unfinished call.

import type { KvError } from "./errors.js";
import type { Params } from "./params.js";
import type { Timer } from "./time.js";
import { DEFAULT_TIMEOUT_MS, MARGIN } from "./time.js";
import type * as wire from "./wire.js";

/** The pseudo-method behind `Client.ready`. The call is never sent: it resolves as soon as it could be sent. */
export const READY = "ready";
const READS = [READY, "get", "scan", "watch", "subscribe", "history", "describe_topic"];

/** The interface through which `Calls` delivers events and connection changes to a subscription or watch. */
export interface Receiver {
  opened(id: number, place: wire.Place): void;
  received(events: wire.Event[], size: number): void;
  /** Reopens the stream after the server stopped sending its events. */
  resume(): void;
  abort(reason: unknown): void;
}

/** The queue of unfinished writes to one key or topic, in call order. */
export interface Lane {
  name: string;
  calls: Set<Call>;
}

export interface Manner {
  /** Whether the call ignores the client's default timeout, and times out only if its options set a timeout. */
  patient?: boolean;
  /** Whether the call continues an existing stream or scan. Such calls are accepted even if the queue is full. */
  continues?: boolean;
  receiver?: Receiver;
  /** Whether the message must use its own deduplication id instead of sharing a batch's id. */
  keepsId?: boolean;
  /** Whether the message may be published to any partition. */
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
  /** Cancels the call's timeout timer and removes its abort listener. */
  disarm(): void;
  lanes: Lane[];
  /** The user who made the call, or `undefined` if the client has not connected yet. */
  user: string | undefined;
  /** Number of times the connection was lost while the call was in flight. */
  breaks: number;
  refusals: number;
  refusal?: KvError;
  pause?: Timer;
  /** Whether the call must be sent in its own request instead of being batched with other calls. */
  goesAlone?: boolean;
  /** The id of the preceding request in the write chain, if the call's latest attempt was chained to one. */
  follows?: number;
  isSent?: boolean;
  isAbandoned?: boolean;
  /** Whether an earlier attempt of this write may have taken effect. */
  isUncertain?: boolean;
  /** The batch in which the message was last sent: its deduplication id and the publishes that may need a resend. */
  batch?: { id: string; calls: Set<Call> };
}

export function isWrite(call: Call): boolean {
  return !READS.includes(call.method);
}

/**
 * Checks whether a call is safe to resend if its outcome is unknown. This holds for reads and for publishes, which are
 * the only writes that the server deduplicates.
 */
export function mayResend(call: Call): boolean {
  return !isWrite(call) || call.method === "publish";
}

export function mayRepeat(call: Call): boolean {
  return !call.isAbandoned && (!call.isUncertain || mayResend(call));
}

export function timeLeftMs(call: Call): number {
  return call.timeoutMs < Infinity ? call.timeoutMs - call.elapsedMs() : DEFAULT_TIMEOUT_MS;
}

/**
 * Checks whether a call has too little time left to be sent. The timeout timer is not enough: it fires late if the
 * machine was asleep, and by then a publish's deduplication id may have expired.
 */
export function isTooLate(call: Call): boolean {
  // Sending a write just before its timeout would turn a clean failure into an unknown outcome.
  const neededMs = isWrite(call) && !call.isUncertain ? call.timeoutMs * MARGIN : 0;
  return timeLeftMs(call) <= neededMs;
}
