import assert from "node:assert/strict";
import { KvError } from "kv-client";
import { later, message, nthTicket, read, scripted, settle } from "./script.js";

scripted("the client tries its servers in turn forever, with growing pauses", async (script) => {
  for (let attempt = 0; attempt < 30; attempt++) (await script.attempt()).break();
  await script.accept();

  assert.notEqual(script.sockets[0]?.url, script.sockets[1]?.url);
  assert.ok(script.now > 60_000);
  assert.equal(script.log.length, 30);
});

scripted("each state is reported with its cause", async (script, kv) => {
  (await script.accept()).break(1013);
  kv.close();
  await settle();

  assert.deepEqual(
    script.statuses.map(({ state }) => state),
    ["connecting", "connected", "disconnected", "closed"],
  );
  assert.match(String(script.statuses[2]?.cause), /1013/);
});

scripted("an attempt that times out leaves no ghost connection", async (script, kv) => {
  const ghost = await script.attempt();
  await script.pass(10_000);
  assert.equal(ghost.readyState, 3);

  await script.accept();
  ghost.emit("open");
  ghost.say({ method: "leave" });
  ghost.break();
  assert.deepEqual(ghost.requests, []);
  assert.equal(kv.status.state, "connected");
});

scripted("a ticket that comes after its attempt opens no socket", async (script) => {
  script.ticket = () => new Promise((resolve) => setTimeout(() => resolve(nthTicket(1)), 15_000));
  await settle();
  script.ticket = () => nthTicket(2);
  await script.pass(16_000);

  assert.equal(script.sockets.length, 1);
  assert.equal((await script.attempt()).open().params.ticket, nthTicket(2));
});

scripted("after standby the client fetches a new ticket", async (script) => {
  const socket = await script.accept();
  script.slept += 3_600_000;
  socket.break(1008);

  assert.equal((await script.attempt()).open().params.ticket, nthTicket(2));
});

scripted("only the refusal of a fresh ticket is final", async (script, kv) => {
  const opening = later(kv.topic("room").subscribe());
  (await script.attempt()).open().refuse("Unavailable");

  const hello = (await script.attempt()).open();
  script.slept += 3_600_000;
  hello.refuse("Denied");

  (await script.attempt()).open().refuse("Denied");
  await assert.rejects(opening, { kind: "Denied" });
  await assert.rejects(kv.get("a"), { kind: "Denied" });
});

scripted("a failing backend is asked again until it denies a ticket", async (script, kv) => {
  script.ticket = () => Promise.reject(new Error("bad gateway"));
  const ready = later(kv.ready());
  await script.pass(10_000);
  await assert.rejects(ready, { kind: "Timeout", message: /bad gateway/ });

  script.ticket = () => Promise.reject(new KvError("Denied", "logged out"));
  await script.pass(10_000);
  assert.equal(kv.status.state, "closed");
});

for (const wrong of [`<html>${nthTicket(1)}</html>`, JSON.stringify(nthTicket(1)), "", undefined]) {
  scripted(`a backend that returns [${wrong}] for a ticket is asked again`, async (script) => {
    script.ticket = () => wrong as string;
    await settle();
    assert.match(script.log.join(), /the ticket must be/);

    script.ticket = () => `${nthTicket(2)}\n`;
    assert.equal((await script.attempt()).open().params.ticket, nthTicket(2));
  });
}

scripted("a hidden page whose timers run once a minute keeps its connection", async (script) => {
  const { socket, call, stream } = await script.subscribe();
  for (let beat = 1; beat <= 40; beat++) {
    socket.say({ method: "beat" });
    script.now += 15_000;
    if (beat % 4 === 0) await script.pass(0);
  }

  assert.equal(socket.readyState, 1);
  assert.deepEqual(socket.requests, []);
  call.events(message(0));
  assert.deepEqual(await read(stream, 1), ["m0"]);
});

scripted("a server that is silent for 40 s is replaced", async (script) => {
  const socket = await script.accept();
  await script.pass(39_999);
  assert.equal(socket.readyState, 1);

  await script.pass(1);
  assert.equal(socket.readyState, 3);
  await script.accept();
});

scripted("an overdue answer replaces a server only if nothing else has come from it", async (script, kv) => {
  const socket = await script.accept();
  // A put can't be resent, so the client doesn't probe the connection while it waits.
  later(kv.put("a", "1", { timeout: 1000 }));
  socket.say({ method: "beat" });
  await script.pass(6000);
  assert.equal(socket.readyState, 1);

  later(kv.put("b", "1", { timeout: 1000 }));
  await script.pass(6000);
  assert.equal(socket.readyState, 3);
});

scripted("a server that sends nonsense is replaced", async (script) => {
  (await script.accept()).emit("message", { data: "<html>" });
  await script.accept();
  assert.match(script.log.join(), /can't be read/);
});

scripted("a drain notice moves the client once its calls are answered", async (script, kv) => {
  const draining = await script.accept();
  const before = kv.put("a", "1");
  draining.say({ method: "leave" });
  const after = kv.put("b", "2");
  await script.pass(1000);
  draining.take("put").answer({ revision: "1" });
  assert.deepEqual(draining.requests, []);

  const next = await script.accept();
  next.take("put").answer({ revision: "2" });
  assert.notEqual(next.url, draining.url);
  assert.deepEqual(await Promise.all([before, after]), [1n, 2n]);
});

scripted("a publish is resent in time if its link dies in silence, even after a sign of life", async (script, kv) => {
  const socket = await script.accept();
  later(kv.topic("room").publish("1"));
  socket.say({ method: "beat" });
  await script.pass(5_100);
  assert.equal((await script.accept()).take("publish").params.resend, true);
});

scripted("neither a slow cluster nor a long answer is taken for a dead link", async (script, kv) => {
  const socket = await script.accept({ batch_messages: 32 });
  later(kv.get("a", { timeout: 60_000 }));
  socket.take("get");
  for (let probe = 0; probe < 5; probe++) {
    await script.pass(2_500);
    socket.take("cancel").answer({});
  }

  socket.say({ method: "beat", params: { next: "long" } });
  await script.pass(30_000);
  assert.equal(socket.readyState, 1);
});

scripted("writes wait while the device is offline, and go as soon as it is back", async (script, kv) => {
  await script.accept();
  script.window.dispatchEvent(new Event("offline"));
  assert.equal(kv.status.state, "disconnected");
  later(kv.put("a", "1"));

  script.window.dispatchEvent(new Event("online"));
  (await script.accept()).take("put");
  assert.equal(script.now, 0);
});

scripted("a write that the server has not read before the ticket's end is sent again", async (script, kv) => {
  const socket = await script.accept();
  const increment = kv.increment("a");
  socket.say({ method: "beat", params: { next: "close" } });
  socket.break(1008);

  (await script.accept()).take("increment").answer({ value: "1" });
  assert.equal(await increment, 1n);
});

scripted("a refresh of the ticket fails no write, and keeps the streams", async (script, kv) => {
  const { socket } = await script.subscribe();
  const put = kv.put("a", "1");
  const refreshed = kv.refreshTicket();
  socket.take("put").answer({ revision: "1" });
  assert.equal(await put, 1n);

  assert.equal((await script.accept({}, "grace")).take("subscribe").params.from, "p0");
  assert.deepEqual(await refreshed, { user: "grace" });
  assert.equal(script.tickets, 2);
  assert.deepEqual(script.log, []);
});

scripted("a refresh before the first connection passes no write to the next user", async (script, kv) => {
  const publish = later(kv.topic("room").publish("1"));
  later(kv.refreshTicket());
  assert.deepEqual((await script.accept({}, "grace")).requests, []);
  await assert.rejects(publish, { kind: "Denied", outcome: "NotApplied" });
});
