// Batches the publishes that are queued in a lane, so that they don't each take a round trip. Where possible, the
// messages in a batch share one deduplication id, which lets a partition store them in a single write.
//
// Each write to a key takes its own commit. The exception is backlogged increments, which are merged into one request
// because each call's exact result can still be computed. Without merging, a counter that is incremented faster than
// the commit rate would fill the client's queue. An increment with bounds is never merged, because the cluster must
// accept or reject it on its own.

import { randomHex, toBytes } from "./bytes.js";
import { type Call, isTooLate } from "./call.js";
import { queueOf } from "./lanes.js";
import type { Params } from "./params.js";
import { BACKLOG_MS } from "./time.js";
import type * as wire from "./wire.js";

const MOST_BYTES = 1 << 20;
/** Space reserved for the fields that a request adds to its calls' parameters. */
const ENVELOPE_BYTES = 300;
/** Space reserved per message for the `spread` field, which is added when the message is sent. */
const SPREAD_BYTES = 20;
/**
 * Maximum magnitude of an increment that is merged into an earlier one. Summing positive and negative increments can
 * hide an intermediate overflow. With this bound, that can happen only near the counter's limits.
 */
const MOST_ADDEND = 1e14;

export interface Request {
  calls: Call[];
  method: string;
  params: Params;
}

/** Builds the request for `first`, including any calls queued behind it that can share the request. */
export function pack(first: Call, hello: wire.Hello): Request {
  // A resend must contain the same messages, even abandoned ones, because the messages' offsets depend on it.
  if (first.isUncertain && first.batch) return batchOf(first, [...first.batch.calls]);

  const queue = queueOf(first);
  const { method, params } = first;
  const isPublish = method === "publish";
  const isBacklog =
    queue.size > hello.limits.batch_messages && first.elapsedMs() > Math.min(BACKLOG_MS, first.timeoutMs / 4);
  const mostAddends = method === "increment" && isBacklog ? Infinity : 1;
  const mostCalls = isPublish ? hello.limits.batch_messages : mostAddends;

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

  if (isPublish && !first.isUncertain) address(first, calls);
  if (calls.length === 1) return { calls, method, params };
  return isPublish ? batchOf(first, calls) : { calls, method, params: { ...params, by: String(sumOf(calls)) } };
}

/**
 * Splits a response into one answer per call. `null` means that the request did not apply that call, which must be
 * resent.
 */
export function unpack({ calls, method }: Request, answer: wire.Answer): (wire.Answer | null)[] {
  if (!answer.error) {
    if (method === "publish_batch") return splitBatch(calls, answer.result as wire.Batch);
    return calls.length > 1 ? splitSum(calls, answer.result as { value: string }) : [answer];
  }

  // If a single bad call may have caused the whole request to be rejected, resend each call separately.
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
    if (call.params.at_least || call.params.at_most || first.params.at_least || first.params.at_most) return false;
    return call.params.ttl === first.params.ttl && Math.abs(Number(call.params.by)) <= MOST_ADDEND;
  }
  return call.isUncertain ? !!first.isUncertain && !call.batch : !first.isUncertain && call.keepsId === first.keepsId;
}

/** Assigns the batch id and partitions for messages that are definitely not stored yet. A resend must reuse both. */
function address(first: Call, calls: Call[]): void {
  const batch = calls.length > 1 && !first.keepsId ? { id: randomHex(16), calls: new Set(calls) } : undefined;
  for (const call of calls) {
    call.batch = batch;
    call.params.spread = call.spreads ? Math.floor(Math.random() * 2 ** 30) : undefined;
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
    // The message was not stored, but the topic may have space for it if it is sent under its own id.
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
