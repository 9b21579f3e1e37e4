// Histories that the judge of the seeded test must reject.

import assert from "node:assert/strict";
import { test } from "node:test";
import { type Change, judge, putValue, type Write } from "./judge.js";

function ok(method: Write["method"], result: bigint, more: Partial<Write> = {}): Omit<Write, "number"> {
  return { method, outcome: "Ok", result, ...more };
}

/** The complaint, the calls, and the values that the key had from revision 1 on. */
const HISTORIES: [string, Omit<Write, "number">[], bigint[]][] = [
  ["succeeded, but took no effect", [ok("put", 1n), ok("put", 1n)], [putValue(1)]],
  ["returned a wrong revision", [ok("put", 2n), ok("put", 2n)], [putValue(0), putValue(1)]],
  ["overtook an earlier write", [ok("put", 2n), ok("put", 1n)], [putValue(1), putValue(0)]],
  ["returned a wrong sum", [ok("increment", 3n), ok("increment", 3n)], [3n]],
  ["took effect twice", [ok("increment", 1n)], [1n, 2n]],
  ["failed, but took effect", [{ method: "increment", outcome: "NotApplied" }], [1n]],
  ["ignored its condition", [ok("put", 1n, { ifRevision: 7n })], [putValue(0)]],
  ["misjudged its condition", [ok("put", 0n, { ifRevision: 0n, outcome: "Conflict" })], []],
  ["saw a revision out of turn", [ok("put", 1n), ok("delete", 0n)], [putValue(0)]],
  ["no call explains", [], [1n]],
];

for (const [complaint, calls, values] of HISTORIES) {
  test(`the judge finds: ${complaint}`, () => {
    const writes = calls.map((call, number) => ({ ...call, number }));
    const changes = values.map((value, index): Change => ({ type: "put", revision: BigInt(index + 1), value }));
    assert.throws(() => judge(writes, changes), new RegExp(complaint));
  });
}
