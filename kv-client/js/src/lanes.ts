// Keeps writes in the order of their calls. The unfinished writes to a key, or to a topic, form a lane. Only a call that
// is first in all its lanes starts a batch or a chain, so no write overtakes one that must be repeated.
//
// A transaction stays in a topic's lane only until the publishes before it have ended. Transactions on different keys
// would otherwise run one at a time.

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

  /** The unsent writes that wait only for this write or for each other, in an order that suits all their lanes. */
  *behind(first: Call): Generator<Call> {
    const chain = new Set([first]);
    const nextIn = (name: string) => this.#first(name, (call) => chain.has(call));

    for (const call of chain) {
      for (const name of call.lanes) {
        const next = nextIn(name);
        if (!next || next.isSent || !next.lanes.every((other) => nextIn(other) === next)) continue;

        chain.add(next);
        yield next;
      }
    }
  }

  /** Whether an unsent call waits in a lane of this call. */
  holdsUp(call: Call): boolean {
    return call.lanes.some((name) => this.#first(name, (other) => other.isSent));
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

  #first(name: string, skips?: (call: Call) => unknown): Call | undefined {
    for (const call of this.#lanes.get(name) ?? []) {
      if (!skips?.(call)) return call;
    }
  }
}
