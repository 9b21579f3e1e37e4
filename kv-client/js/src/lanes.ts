// Keeps writes in call order. The unfinished writes to one key or topic form a queue, called a lane. A call can start a
// batch or a write chain only if it is first in all its lanes, so no write overtakes one that must be retried.
//
// A transaction stays in a topic's lane only until the publishes ahead of it finish. Otherwise, transactions that write
// different keys but publish to the same topic would run one at a time.

import { toBase64, toBytes } from "./bytes.js";
import type { Call, Lane } from "./call.js";
import type { Params } from "./params.js";
import type * as wire from "./wire.js";

const WRITES = ["put", "delete", "increment", "renew", "publish"];
const TOPIC = "topic ";

/** Returns the lane name for a write. A key maps to the same lane whether it is given as a string or as bytes. */
function laneName({ topic, key = "", key64 }: Params & wire.Pair): string {
  return topic === undefined ? (key64 ?? toBase64(toBytes(key))) : TOPIC + topic;
}

/** Returns the parameters of each write in a call. A transaction can contain several writes. */
function writesOf({ method, params }: Call): Params[] {
  if (method === "transact") return WRITES.flatMap((list) => (params[list] ?? []) as Params[]);
  return WRITES.includes(method) ? [params] : [];
}

function onlyWaits(call: Call, lane: string): boolean {
  return call.method === "transact" && lane.startsWith(TOPIC);
}

export function joinLanes(lanes: Map<string, Lane>, call: Call): void {
  for (const name of writesOf(call).map(laneName)) {
    if (onlyWaits(call, name) && !lanes.has(name)) continue;

    const lane = lanes.get(name) ?? { name, calls: new Set() };
    lanes.set(name, lane);
    lane.calls.add(call);
    call.lanes.push(lane);
  }
}

/** Removes `call` from its lanes, and returns the calls that reach the front of any of those lanes as a result. */
export function leaveLanes(lanes: Map<string, Lane>, call: Call): Call[] {
  const fronts = [];
  for (const { name, calls } of call.lanes) {
    calls.delete(call);
    for (const next of calls) {
      fronts.push(next);
      if (!onlyWaits(next, name)) break;

      calls.delete(next);
      next.lanes = next.lanes.filter((lane) => lane.name !== name);
    }
    if (calls.size === 0) lanes.delete(name);
  }
  return fronts;
}

export function isFirst(call: Call): boolean {
  return call.lanes.every(({ calls: [first] }) => first === call);
}

/** Checks whether an unsent call is waiting in any of `call`'s lanes. */
export function holdsUp(call: Call): boolean {
  return call.lanes.some((lane) => find(lane, (other) => !other.isSent));
}

/** Checks whether a put is queued behind `call`, which must be first in its lanes. */
export function hasNewerPut(call: Call): boolean {
  return call.lanes.some((lane) => find(lane, (other) => other !== call && other.method === "put"));
}

/** Returns all calls in `call`'s first lane, in call order. */
export function queueOf(call: Call): ReadonlySet<Call> {
  return call.lanes[0]?.calls ?? new Set();
}

/**
 * Yields the writes that can be pipelined as one chain: `first`, then the unsent calls that are blocked only by earlier
 * calls in the chain. The order is consistent with all their lanes.
 */
export function* chainFrom(first: Call): Generator<Call> {
  const chain = new Set([first]);
  const nextIn = (lane: Lane) => find(lane, (call) => !chain.has(call));

  for (const call of chain) {
    yield call;
    for (const next of call.lanes.map(nextIn)) {
      if (next && !next.isSent && next.lanes.every((lane) => nextIn(lane) === next)) chain.add(next);
    }
  }
}

function find({ calls }: Lane, matches: (call: Call) => boolean): Call | undefined {
  for (const call of calls) {
    if (matches(call)) return call;
  }
}
