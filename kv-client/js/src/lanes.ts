// Keeps writes in the order of their calls. The unfinished writes to a key, or to a topic, form a lane. Only a call that
// is first in all its lanes starts a request, so no write overtakes one that must be repeated.
//
// A transaction stays in a topic's lane only until the publishes before it have ended. Transactions can't share a
// request, so they would otherwise take a round trip each.

import { toBase64, toBytes } from "./bytes.js";
import type { Call } from "./call.js";
import type { Params } from "./params.js";
import type * as wire from "./wire.js";

const KEY_WRITES = ["put", "delete", "increment", "renew"];
const TOPIC = "topic ";

/** A key has one lane, whether it is given as text or as bytes. */
function keyLane({ key = "", key64 }: wire.Pair): string {
  return key64 ?? toBase64(toBytes(key));
}

function topicLane({ topic }: Params): string {
  return TOPIC + topic;
}

export function laneNames(method: string, params: Params): string[] {
  if (method === "publish") return [topicLane(params)];
  if (method !== "transact") return KEY_WRITES.includes(method) ? [keyLane(params)] : [];

  const parts = (list: string) => (params[list] ?? []) as Params[];
  return [...KEY_WRITES.flatMap(parts).map(keyLane), ...parts("publish").map(topicLane)];
}

function onlyWaits(call: Call, lane: string): boolean {
  return call.method === "transact" && lane.startsWith(TOPIC);
}

export class Lanes {
  readonly #lanes = new Map<string | undefined, Set<Call>>();

  join(call: Call): void {
    call.lanes = call.lanes.filter((name) => this.#lanes.has(name) || !onlyWaits(call, name));
    for (const name of call.lanes) this.#lanes.set(name, (this.#lanes.get(name) ?? new Set<Call>()).add(call));
  }

  isFirst(call: Call): boolean {
    return call.lanes.every((name) => this.#first(name) === call);
  }

  /** The calls of this call's first lane, in their order. */
  queueOf(call: Call): ReadonlySet<Call> {
    return this.#lanes.get(call.lanes[0]) ?? new Set();
  }

  /** Returns the calls that have moved to the front of a lane. */
  leave(call: Call): Call[] {
    const advanced = [];
    for (const name of call.lanes) {
      const wasFirst = this.#first(name) === call;
      this.#lanes.get(name)?.delete(call);

      let next = this.#first(name);
      while (next && onlyWaits(next, name)) {
        this.#lanes.get(name)?.delete(next);
        next.lanes = next.lanes.filter((other) => other !== name);
        advanced.push(next);
        next = this.#first(name);
      }

      if (!next) this.#lanes.delete(name);
      else if (wasFirst) advanced.push(next);
    }
    return advanced;
  }

  #first(name: string): Call | undefined {
    return this.#lanes.get(name)?.values().next().value;
  }
}
