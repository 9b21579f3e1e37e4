// Packs the calls that wait in a lane into one request, so that a lane does not take a round trip for each.
//
// Puts become the last of them, and increments their sum. Publishes become a batch. Its messages share one
// deduplication id if they can, because a partition then stores them in one write.

import { randomHex, toBytes } from "./bytes.js";
import type { Call } from "./call.js";
import type { Params } from "./params.js";
import type * as wire from "./wire.js";

const MOST_BYTES = 1 << 20;
/** Room for the fields that a request adds to those of its calls, and a message to those of its publish. */
const ENVELOPE_BYTES = 300;
const SPREAD_BYTES = 20;
/** The sum of a full queue of such increments fits into 64 bits. */
const MOST_ADDEND = 1e14;

export interface Request {
  calls: Call[];
  method: string;
  params: Params;
  /** Each call's part of the result. `null` means that the call was not tried. */
  split(result: unknown): (wire.Answer | null)[];
}

/** The request for a call, and for those behind it in its queue that can go along. */
export function pack(first: Call, queue: Iterable<Call>, hello: wire.Hello, maySend: (call: Call) => boolean): Request {
  // A resend has the same messages, even those whose callers have given up. Their offsets depend on that.
  if (first.isUncertain && first.batch) return batchOf(first, [...first.batch.calls]);

  const isPublish = first.method === "publish";
  const mostCalls = isPublish ? (hello.limits.batch_messages ?? 1) : Infinity;
  const room = Math.min(hello.limits.request_bytes, MOST_BYTES) - ENVELOPE_BYTES;
  const calls = [first];
  let bytes = 0;
  for (const call of queue) {
    if (call === first) continue;
    if (calls.length >= mostCalls || !mayJoin(first, call) || !maySend(call)) break;

    bytes ||= sizeOf(first);
    bytes = isPublish ? bytes + sizeOf(call) : Math.max(bytes, sizeOf(call));
    if (bytes > room) break;
    calls.push(call);
  }

  if (isPublish && !first.isUncertain) address(first, calls, hello);
  if (calls.length > 1 && isPublish) return batchOf(first, calls);
  if (calls.length > 1 && first.method === "increment") return sumOf(first, calls);

  const { method, params } = calls.at(-1) ?? first;
  return { calls, method, params, split: (result) => calls.map(() => ({ result })) };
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

  const both = [first.params, call.params];
  const hasSameLifetime = call.params.ttl === first.params.ttl && call.params.keep_ttl === first.params.keep_ttl;
  switch (first.method) {
    case "put":
      return hasSameLifetime && both.every((params) => params.if_revision === undefined);
    case "increment":
      return hasSameLifetime && both.every((params) => Math.abs(Number(params.by)) <= MOST_ADDEND);
    case "publish":
      return call.isUncertain
        ? !!first.isUncertain && !call.batch
        : !first.isUncertain && call.keepsId === first.keepsId;
    default:
      return false;
  }
}

/** Chooses the id and the partitions of messages that are surely not stored. A resend must keep both. */
function address(first: Call, calls: Call[], hello: wire.Hello): void {
  const batch = calls.length > 1 && !first.keepsId ? { id: randomHex(16), calls: new Set(calls) } : undefined;
  for (const call of calls) {
    call.batch = batch;
    call.params.spread = call.spreads && hello.all ? Math.floor(Math.random() * 2 ** 30) : undefined;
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
