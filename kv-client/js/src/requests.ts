// Packs the publishes that wait in a lane into a batch, so that they do not take a round trip each. The messages of a
// batch share one deduplication id if they can, because a partition then stores them in one write.
//
// A key's writes take a commit each. Only increments that have fallen behind are sent as one, since each can still get
// its exact sum. Without that, a counter that is busier than the commits would fill the client's queue.

import { randomHex, toBytes } from "./bytes.js";
import { type Call, isTooLate } from "./call.js";
import { queueOf } from "./lanes.js";
import type { Params } from "./params.js";
import { BACKLOG_MS } from "./time.js";
import type * as wire from "./wire.js";

const MOST_BYTES = 1 << 20;
/** Room for the fields that a request adds to those of its calls, and a message to those of its publish. */
const ENVELOPE_BYTES = 300;
const SPREAD_BYTES = 20;
/** A sum of mixed signs can hide an overflow on the way. Such small addends allow that only near the limits. */
const MOST_ADDEND = 1e14;

export interface Request {
  calls: Call[];
  method: string;
  params: Params;
}

/** The most writes in a chain. An older server would run them in any order. */
export function chainLength({ chains, limits }: wire.Hello): number {
  return (chains && limits.batch_messages) || 1;
}

/** The request for a call, and for those behind it in its queue that can go along. */
export function pack(first: Call, hello: wire.Hello): Request {
  // A resend has the same messages, even those whose callers have given up. Their offsets depend on that.
  if (first.isUncertain && first.batch) return batchOf(first, [...first.batch.calls]);

  const queue = queueOf(first);
  const { method, params } = first;
  const isPublish = method === "publish";
  const isBacklog = queue.size > chainLength(hello) && first.elapsedMs() > Math.min(BACKLOG_MS, first.timeoutMs / 4);
  const mostAddends = method === "increment" && isBacklog ? Infinity : 1;
  const mostCalls = isPublish ? (hello.limits.batch_messages ?? 1) : mostAddends;

  const room = Math.min(hello.limits.request_bytes, MOST_BYTES) - ENVELOPE_BYTES;
  const calls = [first];
  let bytes = 0;
  for (const call of queue) {
    if (call === first) continue;
    if (calls.length >= mostCalls || !mayJoin(first, call)) break;

    bytes ||= sizeOf(first);
    bytes += sizeOf(call);
    if (bytes > room) break;
    calls.push(call);
  }

  if (isPublish && !first.isUncertain) address(first, calls, hello);
  if (calls.length === 1) return { calls, method, params };
  return isPublish ? batchOf(first, calls) : { calls, method, params: { ...params, by: String(sumOf(calls)) } };
}

/** Each call's part of an answer. `null` means that the call was not tried. */
export function unpack({ calls, method }: Request, answer: wire.Answer): (wire.Answer | null)[] {
  if (!answer.error) {
    if (method === "publish_batch") return splitBatch(calls, answer.result as wire.Batch);
    return calls.length > 1 ? splitSum(calls, answer.result as { value: string }) : [answer];
  }

  // If one of several calls may be at fault, each is sent again by itself.
  const { kind, outcome } = answer.error.data;
  const isMistake = outcome === "NotApplied" && (kind === "Invalid" || kind === "Denied");
  if (!isMistake || calls.length === 1 || calls[0]?.isUncertain) return calls.map(() => answer);

  for (const call of calls) call.goesAlone = true;
  return calls.map(() => null);
}

function sizeOf(call: Call): number {
  return toBytes(JSON.stringify(call.params)).length + SPREAD_BYTES;
}

function mayJoin(first: Call, call: Call): boolean {
  if (call.isSent || call.signal?.aborted || isTooLate(call)) return false;
  if (call.method !== first.method || call.user !== first.user || first.goesAlone) return false;

  if (first.method === "increment") {
    return call.params.ttl === first.params.ttl && Math.abs(Number(call.params.by)) <= MOST_ADDEND;
  }
  return call.isUncertain ? !!first.isUncertain && !call.batch : !first.isUncertain && call.keepsId === first.keepsId;
}

/** Chooses the id and the partitions of messages that are surely not stored. A resend must keep both. */
function address(first: Call, calls: Call[], hello: wire.Hello): void {
  const batch = calls.length > 1 && !first.keepsId ? { id: randomHex(16), calls: new Set(calls) } : undefined;
  for (const call of calls) {
    call.batch = batch;
    call.params.spread = call.spreads && hello.limits.batch_messages ? Math.floor(Math.random() * 2 ** 30) : undefined;
  }
}

function batchOf({ batch, params: { topic } }: Call, calls: Call[]): Request {
  const messages = calls.map(({ params }) => ({ ...params, topic: undefined, id: batch ? undefined : params.id }));
  return { calls, method: "publish_batch", params: { topic, id: batch?.id, messages } };
}

function splitBatch(calls: Call[], { answers }: wire.Batch): (wire.Answer | null)[] {
  for (const [index, call] of calls.entries()) {
    const answer = answers[index];
    if (answer?.error?.data.outcome === "Unknown") continue;

    call.batch?.calls.delete(call);
    call.batch = undefined;
    // The topic may have room for the messages one by one.
    if (!answer) call.keepsId = true;
  }
  return answers;
}

function sumOf(calls: Call[]): bigint {
  let sum = 0n;
  for (const call of calls) sum += BigInt(call.params.by as string);
  return sum;
}

function splitSum(calls: Call[], result: { value: string }): wire.Answer[] {
  let value = BigInt(result.value) - sumOf(calls);
  return calls.map((call) => {
    value += BigInt(call.params.by as string);
    return { result: { value } };
  });
}
