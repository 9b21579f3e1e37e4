// Judges one client's concurrent writes to a key: each result must be what the calls give one after the other.
//
// A watch supplies the key's true history. Each value reveals the writes that made it, because a put stores its number
// in the high bits, and an increment adds the bit with its number.

import assert from "node:assert/strict";

export const MOST_WRITES = 46;

export interface Write {
  /** The place among the client's calls, below `MOST_WRITES`. */
  number: number;
  method: "put" | "delete" | "increment" | "renew";
  ifRevision?: bigint;
  outcome: "Ok" | "Conflict" | "NotApplied" | "Unknown";
  /** The returned revision or sum, or the current revision of a conflict. */
  result?: bigint;
}

export interface Change {
  type: "put" | "delete" | "expired";
  revision: bigint;
  value: bigint;
}

/** An absent key has the revision 0 and the value 0. */
interface State {
  revision: bigint;
  value: bigint;
  writer?: Write;
}

export function putValue(number: number): bigint {
  return BigInt(number + 1) << BigInt(MOST_WRITES);
}

export function addend(number: number): bigint {
  return 1n << BigInt(number);
}

/** Throws at a violation. The writes are in the order of their calls. */
export function judge(writes: Write[], changes: Change[]): void {
  const states = statesOf(writes, changes);
  let now = 0;

  for (const write of writes) {
    const { method, outcome, result, ifRevision } = write;
    const name = `${method} ${write.number}`;
    const places = [...states.keys()].filter((place) => states[place]?.writer === write);
    assert.ok(places.length <= 1, `${name} took effect twice`);

    const [place] = places;
    if (place !== undefined) {
      const { revision, value } = states[place] as State;
      assert.ok(outcome === "Ok" || outcome === "Unknown", `${name} failed, but took effect`);
      assert.ok(place > now, `${name} overtook an earlier write`);
      assert.ok([undefined, states[place - 1]?.revision].includes(ifRevision), `${name} ignored its condition`);
      // Such a write may land after later ones.
      if (outcome === "Unknown") continue;

      if (method === "put") assert.equal(result, revision, `${name} returned a wrong revision`);
      if (method === "increment") assert.equal(result, value, `${name} returned a wrong sum`);
      now = place;
    } else if (outcome === "Ok" || outcome === "Conflict") {
      const changesNothing = outcome === "Conflict" || method === "renew" || (method === "delete" && result === 0n);
      assert.ok(changesNothing, `${name} succeeded, but took no effect`);

      const mayRun = [undefined, result].includes(ifRevision) && (method !== "renew" || result !== 0n);
      assert.equal(outcome === "Ok", mayRun, `${name} misjudged its condition`);
      now = states.findIndex((state, index) => index >= now && state.revision === result);
      assert.ok(now >= 0, `${name} saw a revision out of turn`);
    }
  }
}

/** The key's states from the start, each with the write that has led to it. */
function statesOf(writes: Write[], changes: Change[]): State[] {
  const states: State[] = [{ revision: 0n, value: 0n }];
  const only = (method: string) => writes.filter((write) => write.method === method);
  let unknownDeletes = only("delete").filter(({ outcome }) => outcome === "Unknown").length;

  for (const { type, revision, value } of changes) {
    if (type !== "put") {
      const writer = only("delete").find(({ outcome, result }) => outcome === "Ok" && result === revision);
      if (type === "delete" && !writer) assert.ok(unknownDeletes-- > 0, `no call explains revision ${revision}`);
      states.push({ revision: 0n, value: 0n, writer });
      continue;
    }

    const put = only("put").find(({ number }) => putValue(number) === value);
    if (put) {
      states.push({ revision, value, writer: put });
      continue;
    }

    // A backlog of increments can be stored in one change.
    let sum = (states.at(-1) as State).value;
    const added = value - sum;
    for (const writer of only("increment").filter(({ number }) => added & addend(number))) {
      sum += addend(writer.number);
      states.push({ revision, value: sum, writer });
    }
    assert.equal(sum, value, `no call explains revision ${revision}`);
  }
  return states;
}
