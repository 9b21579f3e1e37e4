// The waiting writes of a key: chains and backlogs.

import assert from "node:assert/strict";
import { OutcomeUnknown } from "kv-client";
import { later, type Socket, scripted } from "./script.js";

/** Takes all requests, which must form one chain. */
function takeChain(socket: Socket) {
  const chain = [...socket.requests].map(({ method }) => socket.take(method));
  for (const [index, { params }] of chain.entries()) assert.equal(params.follows, chain[index - 1]?.id);
  return chain;
}

function valuesOfChain(socket: Socket): string {
  return takeChain(socket)
    .map(({ params }) => params.value)
    .join("");
}

scripted("waiting writes of all kinds go together, each with its own timeout", async (script, kv) => {
  later(kv.put("a", "1", { timeout: 1_000 }));
  later(kv.renew("a", "1h", { timeout: 60_000 }));
  later(kv.transact({ put: [{ key: "b", value: "1" }], increment: [{ key: "a", by: 1 }] }));
  later(kv.increment("b"));
  later(kv.delete("a"));

  const timeouts = takeChain(await script.acceptChains()).map(({ params }) => params.timeout);
  assert.deepEqual(timeouts, ["900ms", "54000ms", "9000ms", "9000ms", "9000ms"]);
});

scripted("a transaction joins no chain while another chain has one of its keys", async (script, kv) => {
  for (const key of "ab") later(kv.put(key, "1"));
  later(kv.transact({ delete: [{ key: "a" }, { key: "b" }] }));
  const socket = await script.acceptChains();
  socket.take("put").answer({ revision: "1" });
  assert.equal(socket.requests.length, 1);

  socket.take("put").answer({ revision: "2" });
  socket.take("transact");
});

scripted("the refused rest of a chain waits for its beginning, and goes before newer writes", async (script, kv) => {
  for (const value of "123") later(kv.put("a", value));
  const socket = await script.acceptChains();
  const first = socket.take("put");
  socket.take("put").refuse("Overloaded");
  socket.take("put").refuse("Unavailable");
  later(kv.put("a", "4"));
  await script.pass(1_000);
  assert.equal(socket.requests.length, 0);

  first.answer({ revision: "1" });
  assert.equal(valuesOfChain(socket), "234");
});

scripted("after a break no write of a chain is sent again", async (script, kv) => {
  const puts = [..."12"].map((value) => later(kv.put("a", value)));
  const socket = await script.acceptChains();
  later(kv.put("a", "3"));
  socket.break();

  assert.equal(valuesOfChain(await script.acceptChains()), "3");
  for (const put of puts) await assert.rejects(put, OutcomeUnknown);
});

scripted("a write that is aborted or too long fails alone, and the others are sent once", async (script, kv) => {
  const controller = new AbortController();
  later(kv.put("a", "kept"));
  later(kv.put("a", "aborted", { signal: controller.signal }));
  const long = later(kv.transact({ put: [..."ab"].map((key) => ({ key, value: "x".repeat(70_000) })) }));
  later(kv.put("b", "behind"));
  controller.abort();

  const { requests } = await script.acceptChains();
  assert.deepEqual(
    requests.map(({ params }) => params.value),
    ["kept", "behind"],
  );
  await assert.rejects(long, { kind: "Invalid" });
});

for (const [length, limits] of [
  [32, {}],
  [5, { open_calls: 5 }],
  [2, { request_bytes: 1_500 }],
] as const) {
  scripted(`a chain ends after ${length} writes with the limits ${JSON.stringify(limits)}`, async (script, kv) => {
    for (let count = 0; count < 40; count++) later(kv.put("a", "x".repeat(1_000)));
    assert.equal(takeChain(await script.acceptChains(limits)).length, length);
  });
}

scripted("refused puts give way before the newest runs out of time", async (script, kv) => {
  const puts = [..."123"].map((value) => later(kv.put("a", value)));
  const socket = await script.acceptChains();
  for (const put of takeChain(socket)) put.refuse("Overloaded", { retry_after_ms: 8_000 });
  await script.pass(8_250);

  assert.equal(valuesOfChain(socket), "3");
  for (const put of puts.slice(0, 2)) await assert.rejects(put, { kind: "Timeout", outcome: "NotApplied" });
});

scripted("of late puts that exceed a chain, the newest are sent", async (script, kv) => {
  for (const value of "12345") later(kv.put("a", value));
  await script.pass(8_000);
  assert.equal(valuesOfChain(await script.acceptChains({ batch_messages: 2 })), "45");
});

scripted("a late put does not give way to writes that build on it", async (script, kv) => {
  later(kv.put("a", "1000"));
  for (let count = 0; count < 40; count++) later(kv.increment("a"));
  await script.pass(8_000);
  (await script.acceptChains()).take("put");
});

scripted("the writes behind a mistaken one are sent again without a pause, but only once", async (script, kv) => {
  for (const value of "123") later(kv.put("a", value));
  const socket = await script.acceptChains();
  for (const kind of ["Denied", "Unavailable", "Unavailable"]) socket.take("put").refuse(kind);
  await script.pass(0);
  assert.equal(socket.requests.length, 2);

  for (const put of takeChain(socket)) put.refuse("Unavailable");
  await script.pass(0);
  assert.equal(socket.requests.length, 0);
});

scripted("only a backlog of increments is sent as a sum, of either sign and up to a huge one", async (script, kv) => {
  const huge = 2n ** 62n;
  const increments = [1, 1, 2, -3, 7, huge].map((by) => later(kv.increment("a", by)));
  const socket = await script.acceptChains({ batch_messages: 2 });
  await script.pass(1_001);
  for (const value of "12") socket.take("increment").answer({ value });

  const sum = socket.take("increment");
  assert.equal(sum.params.by, "6");
  assert.deepEqual(socket.requests, []);
  sum.answer({ value: "8" });
  socket.take("increment").answer({ value: String(huge + 8n) });
  assert.deepEqual(await Promise.all(increments), [1n, 2n, 4n, 1n, 8n, huge + 8n]);
});

scripted("increments whose sum overflows are tried one by one", async (script, kv) => {
  for (const by of [1, 2]) later(kv.increment("a", by));
  await script.pass(1_001);
  const socket = await script.accept();
  socket.take("increment").refuse("Invalid");
  assert.equal(socket.take("increment").params.by, "1");
});

scripted("an increment with a bound is not part of any sum", async (script, kv) => {
  for (const bounds of [{}, {}, { atLeast: 0 }, { atLeast: 0 }, {}, { atMost: 0 }, {}, {}]) {
    later(kv.increment("a", -1, bounds));
  }
  await script.pass(1_001);
  const socket = await script.accept();

  for (const expected of [["-2"], ["-1", "0"], ["-1", "0"], ["-1"], ["-1", undefined, "0"], ["-2"]]) {
    const { params, answer } = socket.take("increment");
    const [by, atLeast, atMost] = expected;
    assert.deepEqual([params.by, params.at_least, params.at_most], [by, atLeast, atMost]);
    answer({ value: "0" });
  }
});
