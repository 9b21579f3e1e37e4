import assert from "node:assert/strict";
import { connect, OutcomeUnknown } from "kv-client";
import { later, nthTicket, PUBLISHED, Socket, scripted } from "./script.js";

scripted("after a break reads are resent, and writes are unknown", async (script, kv) => {
  const socket = await script.accept();
  const writes = [
    kv.put("a", "1"),
    kv.delete("b"),
    kv.increment("c"),
    kv.renew("d", 1),
    kv.transact({}),
    kv.topic("a").create(),
    kv.topic("a").delete(),
  ];
  const get = kv.get("a");
  socket.break();
  await Promise.all(writes.map((write) => assert.rejects(write, OutcomeUnknown)));

  const next = await script.accept();
  next.take("get").answer(null);
  assert.equal(await get, undefined);
  assert.deepEqual(next.requests, []);
});

scripted("publishes keep their ids and their order across refusals and breaks", async (script, kv) => {
  const socket = await script.accept();
  const all = Promise.all(["1", "2"].map((value) => kv.topic("room").publish(value)));
  socket.take("publish").refuse("Overloaded");
  await script.pass(250);
  const lost = socket.take("publish").params;
  assert.equal(lost.resend, undefined);
  socket.break();

  const next = await script.accept();
  const resent = next.take("publish");
  assert.equal(resent.params.value, "1");
  assert.equal(resent.params.id, lost.id);
  assert.equal(resent.params.resend, true);
  resent.answer(PUBLISHED);

  const second = next.take("publish");
  assert.notEqual(second.params.id, lost.id);
  assert.equal(second.params.resend, undefined);
  second.answer(PUBLISHED);
  await all;
});

scripted("after an uncertain attempt every failure of a publish is unknown", async (script, kv) => {
  const publish = kv.topic("room").publish("1");
  (await script.accept()).break();
  (await script.accept()).take("publish").refuse("Full");
  await assert.rejects(publish, { name: "OutcomeUnknown", kind: "Full" });
});

scripted("a publish whose outcome the server does not know is resent", async (script, kv) => {
  later(kv.topic("room").publish("1"));
  const socket = await script.accept();
  socket.take("publish").refuse("Unavailable", { outcome: "Unknown" });
  await script.pass(250);
  assert.equal(socket.take("publish").params.resend, true);
});

scripted("a publish is not resent under another user's name", async (script, kv) => {
  const publish = later(kv.topic("room").publish("1"));
  (await script.accept()).break();

  assert.deepEqual((await script.accept({}, "grace")).requests, []);
  await assert.rejects(publish, OutcomeUnknown);
});

scripted("a waiting write is not sent under the next user's name", async (script, kv) => {
  (await script.accept()).break();
  const writes = [later(kv.topic("room").publish("1")), later(kv.put("a", "1"))];

  assert.deepEqual((await script.accept({}, "grace")).requests, []);
  for (const write of writes) await assert.rejects(write, { kind: "Denied", outcome: "NotApplied" });
});

scripted("a machine that wakes sends nothing old", async (script, kv) => {
  const sent = later(kv.topic("room").publish("1"));
  const queued = later(kv.topic("room").publish("2"));
  (await script.accept()).break();
  script.slept += 3_600_000;

  assert.deepEqual((await script.accept()).requests, []);
  await assert.rejects(sent, { kind: "Timeout", outcome: "Unknown" });
  await assert.rejects(queued, { kind: "Timeout", outcome: "NotApplied" });
});

scripted("a write is repeated only if the server has not applied it", async (script, kv) => {
  const socket = await script.accept();
  const increment = kv.increment("a");
  socket.take("increment").refuse("Overloaded", { retry_after_ms: 2000 });
  await script.pass(2000);
  assert.deepEqual(socket.requests, []);

  await script.pass(250);
  socket.take("increment").refuse("Timeout", { outcome: "Unknown" });
  await assert.rejects(increment, OutcomeUnknown);
});

scripted("a write whose time is nearly up is not sent", async (script, kv) => {
  const put = later(kv.put("a", "1", { timeout: 1000 }));
  await script.pass(901);
  assert.deepEqual((await script.accept()).requests, []);
  await assert.rejects(put, { kind: "Timeout", outcome: "NotApplied" });
});

scripted("a refusal that outlasts the timeout is thrown at once", async (script, kv) => {
  const put = kv.put("a", "1", { timeout: 1000 });
  (await script.accept()).take("put").refuse("Overloaded", { retry_after_ms: 2000 });
  await assert.rejects(put, { kind: "Overloaded", retryAfterMs: 2000 });
});

for (const kind of ["Aborted", "Timeout", "Closed"]) {
  scripted(`a write that ends as ${kind} is unknown only if it was sent`, async (script, kv) => {
    await script.accept({ open_calls: 1 });
    const controller = new AbortController();
    const sent = later(kv.put("a", "1", { signal: controller.signal }));
    const queued = later(kv.put("b", "2", { signal: controller.signal }));

    if (kind === "Aborted") controller.abort();
    if (kind === "Closed") kv.close();
    await script.pass(10_000);
    await assert.rejects(sent, { name: "OutcomeUnknown", kind });
    await assert.rejects(queued, { name: kind === "Aborted" ? "AbortError" : "KvError" });
  });
}

scripted("an abort sends none of the calls that share its signal", async (script, kv) => {
  const socket = await script.accept();
  const controller = new AbortController();
  for (const value of ["1", "2"]) later(kv.topic("room").publish(value, { signal: controller.signal }));
  socket.take("publish").refuse("Overloaded");
  controller.abort();
  assert.deepEqual(socket.requests, []);
});

scripted("calls beyond the server's limit wait, even for a call that was given up", async (script, kv) => {
  const socket = await script.accept({ open_calls: 1 });
  later(kv.get("a", { timeout: 100 }));
  later(kv.get("b"));
  await script.pass(200);
  assert.equal(socket.requests.length, 1);

  socket.take("get").answer(null);
  assert.equal(socket.take("get").params.key, "b");
});

for (const [calls, value] of [
  [10_000, ""],
  [64, "x".repeat(1 << 20)],
] as const) {
  scripted(`the queue takes ${calls} calls of ${value.length} bytes, and frees their room`, async (script, kv) => {
    for (let call = 0; call < calls; call++) later(kv.put("a", value));
    await assert.rejects(kv.get("a"), { kind: "Overloaded", outcome: "NotApplied" });

    (await script.accept({ open_calls: 1, request_bytes: 4 << 20 })).take("put").answer({ revision: "1" });
    const admitted = kv.get("a");
    kv.close();
    await assert.rejects(admitted, { kind: "Closed" });
  });
}

scripted("a request that is too long in bytes fails alone, without a reconnect", async (script, kv) => {
  const long = later(kv.topic("room").publish("€".repeat(400)));
  later(kv.topic("room").publish("e".repeat(400)));
  const socket = await script.accept({ request_bytes: 1000 });

  assert.equal(socket.take("publish").params.value, "e".repeat(400));
  await assert.rejects(long, { kind: "Invalid", outcome: "NotApplied" });
});

scripted("mistaken arguments throw, and send nothing", async (script, kv) => {
  const socket = await script.accept();
  const mistakes: [() => Promise<unknown>, RegExp][] = [
    [() => kv.put("a", "1", { ifRevision: undefined }), /ifRevision/],
    [() => kv.delete("a", { ifRevision: null as never }), /ifRevision/],
    [() => kv.put("a", "1", { if_revision: 1n } as never), /"if_revision" is unknown/],
    [() => kv.put("a", "1", 1n as never), /plain object/],
    [() => kv.transact({ require: undefined }), /require/],
    [() => kv.transact({ require: [{ key: "a" } as never] }), /revision/],
    [() => kv.transact({ put: [{ key: "a", value: "1", ifRevision: 1n } as never] }), /unknown/],
    [() => kv.scan({ prefix: undefined }).next(), /prefix/],
    [() => kv.watch({ key: undefined }), /key/],
    [() => kv.put("a", {} as never), /Uint8Array/],
    [() => kv.put("a", "😀".slice(0, 1)), /surrogate/],
    [() => kv.get("\udc00"), /surrogate/],
    [() => kv.put("a", "1", { ttl: Number.NaN }), /ttl/],
    [() => kv.increment("a", 2 ** 53), /safe integer/],
    [() => kv.increment("a", 1, { atMost: 2 ** 53 }), /atMost must be a bigint or a safe integer/],
    [() => kv.increment("a", -1, { atLeast: undefined }), /atLeast/],
    [() => kv.transact({ increment: [{ key: "a", by: -1, atLeast: undefined }] }), /atLeast/],
    [() => kv.transact({ increment: [{ key: "a", atLeast: 0 } as never] }), /by must be given/],
    [() => kv.put("a", "1", { atLeast: 0 } as never), /"atLeast" is unknown/],
    [() => kv.topic("a").publish("1", { spread: true, id: "x" }), /spread/],
    [() => kv.topic("a").publish("1", { spread: true, key: "x" }), /spread/],
    [() => kv.get("a", { timeout: 60_001 }), /timeout/],
    [() => kv.get("a", { timeout: "5s" as never }), /a number of/],
    [() => kv.createTicket({ user: "ada", read: ["a/*"] }, { ttl: "1h" }), /plain prefix/],
    [() => kv.createTicket({ user: "ada", writeKeys: ["tickets/0"] }, { ttl: "1h" }), /outside/],
    [() => kv.createTicket({ user: "ada", all: true, readKeys: ["a"] }), /only right/],
    [async () => kv.topic("a").subscribe({} as never, (() => {}) as never), /first argument/],
    [() => kv.createTicket({ user: "ada" }), /ttl/],
    [() => kv.createTicket({ user: "" }, { ttl: "1h" }), /user/],
    [() => kv.createTicket({ user: "ada", read: ["t"] }, { ttl: "1h" }), /overlaps/],
    [() => kv.createTicket({ user: "ada", publish: ["a*b"] }, { ttl: "1h" }), /publish/],
    [() => kv.createTicket({ user: "ada", all: true, read: ["a"] }), /only right/],
  ];

  for (const [mistake, message] of mistakes) await assert.rejects(mistake, { name: "TypeError", message });
  assert.deepEqual(socket.requests, []);
});

scripted("connect refuses settings that can never work", async () => {
  assert.throws(() => connect("ws://a.invalid", { ticket: "short", WebSocket: Socket }), /43 to 128/);
  assert.throws(() => connect([], { ticket: nthTicket(1), WebSocket: Socket }), /addresses/);
  assert.throws(() => connect("localhost:7401", { ticket: nthTicket(1), WebSocket: Socket }), /wss:/);
  assert.throws(() => connect("ws://a.invalid", { ticket: undefined as never, WebSocket: Socket }), /ticket/);
});
