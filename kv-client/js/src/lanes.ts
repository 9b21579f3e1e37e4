// Keeps writes in the order of their calls. The unfinished writes to a key or a topic form a lane. Only a call that
// is first in all its lanes starts a batch or a chain, so no write overtakes one that must be repeated.
//
// A transaction stays in a topic's lane only until the publishes before it have ended. Transactions on different keys
// would otherwise run one at a time.

import { toBase64, toBytes } from "./bytes.js";
import type { Call, Lane } from "./call.js";
import type { Params } from "./params.js";
import type * as wire from "./wire.js";

const WRITES = ["put", "delete", "increment", "renew", "publish"];
const TOPIC = "topic ";

/** A key has one lane, whether it is given as text or as bytes. */
function laneName({ topic, key = "", key64 }: Params & wire.Pair): string {
  return topic === undefined ? (key64 ?? toBase64(toBytes(key))) : TOPIC + topic;
}

/** The parameters of each write that a call makes. */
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

/** Returns the calls that no longer wait in one of these lanes. */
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

/** Whether an unsent call waits in a lane of this call. */
export function holdsUp(call: Call): boolean {
  return call.lanes.some((lane) => find(lane, (other) => !other.isSent));
}

/** Whether a put waits behind this call, which is the first of its lanes. */
export function hasNewerPut(call: Call): boolean {
  return call.lanes.some((lane) => find(lane, (other) => other !== call && other.method === "put"));
}

/** The calls of this call's first lane, in their order. */
export function queueOf(call: Call): ReadonlySet<Call> {
  return call.lanes[0]?.calls ?? new Set();
}

/** This call, and the unsent ones that wait only for it or for each other, in an order that suits all their lanes. */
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
