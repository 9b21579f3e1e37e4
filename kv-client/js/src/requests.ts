// Packs the publishes that wait in a lane into a batch, so that they do not take a round trip each. The messages of a
// batch share one deduplication id if they can, because a partition then stores them in one write.
//
// A key's writes take a commit each. Only increments that have fallen behind are sent as one, since each can still get
// its exact sum. Without that, a counter that is busier than the commits would fill the client's queue.

import { randomHex, toBytes } from "./bytes.js";
import type { Call } from "./call.js";
import { queueOf } from "./lanes.js";
import type { Params } from "./params.js";
import type * as wire from "./wire.js";

const MOST_BYTES = 1 << 20;
/** Room for the fields that a request adds to those of its calls, and a message to those of its publish. */
const ENVELOPE_BYTES = 300;
const SPREAD_BYTES = 20;
/** Increments have fallen behind if the first has waited so long, and they are too many for one chain. */
const BACKLOG_MS = 1_000;

export interface Request {
  calls: Call[];
  method: string;
  params: Params;
  /** Each call's part of the result. `null` means that the call was not tried. */
  split(result: unknown): (wire.Answer | null)[];
}

/** The most writes in a chain. An older server would run them in any order. */
export function chainLength({ chains, limits }: wire.Hello): number {
  return (chains && limits.batch_messages) || 1;
}

/** The request for a call, and for those behind it in its queue that can go along. */
export function pack(first: Call, hello: wire.Hello, maySend: (call: Call) => boolean): Request {
  // A resend has the same messages, even those whose callers have given up. Their offsets depend on that.
  if (first.isUncertain && first.batch) return batchOf(first, [...first.batch.calls]);

  const queue = queueOf(first);
  const isPublish = first.method === "publish";
  const isBacklog = queue.size > chainLength(hello) && first.elapsedMs() > Math.min(BACKLOG_MS, first.timeoutMs / 4);
  const mostAddends = first.method === "increment" && isBacklog ? Infinity : 1;
  const mostCalls = isPublish ? (hello.limits.batch_messages ?? 1) : mostAddends;
  const room = Math.min(hello.limits.request_bytes, MOST_BYTES) - ENVELOPE_BYTES;
  const calls = [first];
  let bytes = 0;
  for (const call of queue) {
    if (call === first) continue;
    if (calls.length >= mostCalls || !mayJoin(first, call) || !maySend(call)) break;

    bytes ||= sizeOf(first);
    bytes += sizeOf(call);
    if (bytes > room) break;
    calls.push(call);
  }

  if (isPublish && !first.isUncertain) address(first, calls, hello);
  if (calls.length > 1) return isPublish ? batchOf(first, calls) : sumOf(first, calls);
  return { calls, method: first.method, params: first.params, split: (result) => [{ result }] };
}

/** Each call's part of an answer. If one of several calls may be at fault, each is sent again by itself. */
export function unpack({ calls, split }: Request, answer: wire.Answer): (wire.Answer | null)[] {
  if (!answer.error) return split(answer.result);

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
  if (call.method !== first.method || first.goesAlone) return false;

  if (first.method === "increment") {
    // With mixed signs, the sum could hide that one of the increments overflows.
    return call.params.ttl === first.params.ttl && Number(call.params.by) < 0 === Number(first.params.by) < 0;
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

  function split(result: unknown): (wire.Answer | null)[] {
    const { answers } = result as wire.Batch;
    for (const [index, call] of calls.entries()) {
      const answer = answers[index];
      if (answer?.error?.data.outcome === "Unknown") continue;

      batch?.calls.delete(call);
      call.batch = undefined;
      // The topic may have room for the messages one by one.
      if (!answer) call.keepsId = true;
    }
    return answers;
  }
  return { calls, method: "publish_batch", params: { topic, id: batch?.id, messages }, split };
}

function sumOf({ method, params }: Call, calls: Call[]): Request {
  const addends = calls.map((call) => BigInt(call.params.by as string));
  const sum = addends.reduce((one, other) => one + other);

  function split(result: unknown): wire.Answer[] {
    let value = BigInt((result as { value: string }).value) - sum;
    return addends.map((addend) => {
      value += addend;
      return { result: { value } };
    });
  }
  return { calls, method, params: { ...params, by: String(sum) }, split };
}
