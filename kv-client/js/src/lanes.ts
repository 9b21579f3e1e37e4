// Keeps writes in the order of their calls. The unfinished writes to a key, or to a topic, form a lane. Only a call that
// is first in all its lanes starts a request, so no write overtakes one that must be repeated.

import { toBase64, toBytes } from "./bytes.js";
import type { Call } from "./call.js";
import type { Params } from "./params.js";
import type * as wire from "./wire.js";

const KEY_WRITES = ["put", "delete", "increment", "renew"];

/** A key has one lane, whether it is given as text or as bytes. */
function keyLane({ key = "", key64 }: wire.Pair): string {
  return key64 ?? toBase64(toBytes(key));
}

export function laneNames(method: string, params: Params): string[] {
  if (method === "publish") return [`topic ${params.topic}`];
  if (method === "transact") return KEY_WRITES.flatMap((list) => (params[list] ?? []) as wire.Pair[]).map(keyLane);
  return KEY_WRITES.includes(method) ? [keyLane(params)] : [];
}

export class Lanes {
  readonly #lanes = new Map<string | undefined, Set<Call>>();

  join(call: Call): void {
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

      const next = this.#first(name);
      if (!next) this.#lanes.delete(name);
      else if (wasFirst) advanced.push(next);
    }
    return advanced;
  }

  #first(name: string): Call | undefined {
    return this.#lanes.get(name)?.values().next().value;
  }
}
