import assert from "node:assert/strict";
import { failure, later, message, read, scripted, settle } from "./script.js";

const TEMPORARY = ["Overloaded", "Unavailable", "Timeout", "Corrupt"];

scripted("a subscription resumes before its first message", async (script) => {
  const { socket } = await script.subscribe({ from: "now" });
  socket.break();
  assert.equal((await script.accept()).take("subscribe").params.from, "p0");
});

scripted("`await using` closes a stream and a client", async (script, kv) => {
  const { socket, stream } = await script.subscribe({ from: "now" });
  {
    await using _ = stream;
  }
  socket.take("cancel");
  assert.equal((await stream.next()).done, true);

  {
    await using _ = kv;
  }
  await assert.rejects(kv.get("key"), { kind: "Closed" });
});

scripted("a second recovery repeats no message", async (script) => {
  let { socket, call, stream } = await script.subscribe({ from: "last:50" });
  for (const offset of [0, 1, 2]) {
    call.events(message(offset));
    socket.break();
    call.events(message(offset + 1));

    socket = await script.accept();
    call = socket.take("subscribe");
    assert.equal(call.params.from, `p${offset + 1}`);
    call.answer({ position: call.params.from });
  }

  assert.equal(stream.position, "p0");
  assert.deepEqual(await read(stream, 3), ["m0", "m1", "m2"]);
  assert.equal(stream.position, "p3");
});

scripted("a message right behind the answer to subscribe is kept", async (script, kv) => {
  const opening = kv.topic("room").subscribe();
  const call = (await script.accept()).take("subscribe");
  call.answer({ position: "p0" });
  call.events(message(0));
  assert.deepEqual(await read(await opening, 1), ["m0"]);
});

scripted("a subscription outlasts and reports temporary errors", async (script) => {
  const { socket, call, stream } = await script.subscribe({ timeout: 1000 });
  call.events({ event: "trouble", error: failure("Unavailable") }, message(0));
  call.events({ event: "failed", error: failure("Overloaded") });
  socket.take("cancel");
  const nextAttempt = async () => {
    for (let waited = 0; waited < 9000 && socket.requests.length === 0; waited += 100) await script.pass(100);
    return socket.take("subscribe");
  };
  for (const kind of TEMPORARY) (await nextAttempt()).refuse(kind);

  const resumed = await nextAttempt();
  assert.equal(resumed.params.from, "p1");
  resumed.answer({ position: "p1" });
  resumed.events(message(1));
  assert.deepEqual(await read(stream, 2), ["m0", "m1"]);
  assert.equal(script.log.length, 2 + TEMPORARY.length);
});

scripted("the status forgets trouble at the next message, or after 45 s", async (script, kv) => {
  const { socket, call } = await script.subscribe();
  const trouble = { event: "trouble", error: failure("Unavailable") };
  const kind = () => kv.status.cause?.kind;
  call.events(trouble, message(0));
  assert.equal(kind(), undefined);

  call.events(trouble);
  await script.pass(30_000);
  assert.equal(kind(), "Unavailable");

  socket.say({ method: "beat" });
  await script.pass(15_000);
  assert.equal(kind(), undefined);
});

scripted("a lasting failure throws after the messages before it, and keeps throwing", async (script) => {
  const { call, stream } = await script.subscribe();
  call.events(message(0), { event: "failed", error: failure("HistoryLost") });

  assert.deepEqual(await read(stream, 1), ["m0"]);
  await assert.rejects(stream.next(), { kind: "HistoryLost" });
  await assert.rejects(stream.next(), { kind: "HistoryLost" });
});

for (const [unread, value] of [
  [1024, "x"],
  [4, "x".repeat(1 << 20)],
] as const) {
  scripted(`${unread} unread messages of ${value.length} bytes pause a stream until they are read`, async (script) => {
    const { socket, call, stream } = await script.subscribe();
    for (let offset = 0; offset < unread + 2; offset++) call.events(message(offset, value));
    assert.equal(socket.take("cancel").params.stream, call.id);

    socket.break();
    const next = await script.accept();
    await read(stream, unread - 1);
    assert.deepEqual(next.requests, []);

    await read(stream, 1);
    assert.equal(next.take("subscribe").params.from, `p${unread}`);
  });
}

scripted("break frees a stream's place at the server", async (script, kv) => {
  const { socket, call, stream } = await script.subscribe({}, { streams: 1 });
  await assert.rejects(kv.watch({ key: "a" }), { kind: "Overloaded" });

  call.events(message(0));
  for await (const _ of stream) break;
  later(kv.watch({ key: "a" }));
  assert.deepEqual(
    socket.requests.map(({ method }) => method),
    ["cancel", "watch"],
  );
});

scripted("close ends a waiting loop normally, and cancels a resumption that is under way", async (script) => {
  const { socket, stream } = await script.subscribe();
  const waiting = stream.next();
  socket.break();
  const next = await script.accept();
  stream.close();
  assert.equal((await waiting).done, true);

  const late = next.take("subscribe");
  late.answer({ position: "p0" });
  assert.equal(next.take("cancel").params.stream, late.id);
});

for (const end of ["an abort", "a closed client"]) {
  scripted(`${end} makes subscriptions and scans throw`, async (script, kv) => {
    const controller = new AbortController();
    const { socket, call, stream } = await script.subscribe({ signal: controller.signal });
    call.events(message(0));
    const scan = kv.scan({ signal: controller.signal });
    const first = scan.next();
    socket.take("scan").answer({ entries: ["a", "b"].map((key) => ({ key, revision: "1" })), more: false });
    await first;

    if (end === "an abort") controller.abort();
    else kv.close();
    const expected = end === "an abort" ? { name: "AbortError" } : { kind: "Closed" };
    await assert.rejects(stream.next(), expected);
    await assert.rejects(scan.next(), expected);
  });
}

scripted("a watch resumes from its latest progress, without a second listing", async (script, kv) => {
  const opening = kv.watch({ prefix: "a", initial: true });
  const socket = await script.accept();
  const call = socket.take("watch");
  call.answer({ token: "t0" });
  call.events({ event: "history_lost", token: "t1" }, { event: "progress", token: "t2" });
  socket.break();

  assert.deepEqual((await script.accept()).take("watch").params, { prefix: "a", after: "t2", timeout: "9000ms" });
  assert.deepEqual((await (await opening).next()).value, { type: "history_lost" });
});

scripted("a watch keeps its option to catch up when it resumes during a catch-up", async (script, kv) => {
  const opening = kv.watch({ prefix: "a", after: "t0", catchUp: true });
  const socket = await script.accept();
  const call = socket.take("watch");
  call.answer({ token: "t0" });
  call.events({ event: "catching_up", token: "t1" }, { event: "delete", key: "a", revision: "7", token: "t2" });
  socket.break();

  const resumed = (await script.accept()).take("watch");
  assert.deepEqual(resumed.params, { prefix: "a", after: "t2", catch_up: true, timeout: "9000ms" });
  resumed.answer({ token: "t2" });
  resumed.events({ event: "catching_up", token: "t2" }, { event: "caught_up", token: "t3" });

  const watch = await opening;
  for (const type of ["catching_up", "delete", "catching_up", "caught_up"]) {
    assert.equal((await watch.next()).value.type, type);
  }
  assert.equal(watch.position, "t3");
});

scripted("a scan continues behind its last key after a long outage and refusals", async (script, kv) => {
  const scan = kv.scan({ after: "a" });
  scan.next();
  const last = scan.next();
  const socket = await script.accept();
  socket.take("scan").answer({ entries: [{ key64: "/w==", revision: "1" }], more: true });
  await settle();
  socket.break();
  await script.pass(600_000);

  const next = await script.accept();
  for (const kind of TEMPORARY) {
    next.take("scan").refuse(kind);
    await script.pass(2000);
  }
  const page = next.take("scan");
  assert.deepEqual(page.params, { after64: "/w==", limit: 100, timeout: "9000ms" });
  page.answer({ entries: [], more: false });
  assert.equal((await last).done, true);
});
