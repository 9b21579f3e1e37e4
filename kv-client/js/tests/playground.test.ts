// The client against a real cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { after, test } from "node:test";
import { type Client, connect, type ScanOptions } from "kv-client";
import { WebSocket as RawSocket } from "ws";
import { chatBackend } from "../examples/chat/backend.js";
import { startPlayground } from "../examples/playground.js";
import { later, read } from "./script.js";
import { startSocketServer } from "./servers.js";

const playground = await startPlayground("--shards", "2", "--log-level", "error");
const cleanups: (() => unknown)[] = [playground.stop];
after(async () => {
  for (const cleanup of cleanups.reverse()) await cleanup();
});

function client(ticket = playground.ticket, urls = [new URL(playground.sockets)]): Client {
  const kv = connect(urls, { ticket, timeout: 60_000, logger() {} });
  cleanups.push(() => kv.close());
  return kv;
}

const kv = client();

async function created(name: string, options = {}) {
  await kv.topic(name).create(options);
  return kv.topic(name);
}

test("writes obey their conditions, and times to live can be kept and removed", async () => {
  const revision = await kv.put("key", "{}", { ifRevision: 0n, ttl: "1h" });
  await assert.rejects(kv.put("key", "", { ifRevision: 0n }), { kind: "Conflict", current: revision });
  await kv.put("key", "[1]", { ifRevision: revision, keepTtl: true });

  const entry = await kv.get("key", { withTtl: true, consistency: "linearizable" });
  assert.deepEqual(entry?.json(), [1]);
  assert.ok(entry?.ttlMs);

  const renewed = await kv.renew("key", "none");
  assert.equal((await kv.get("key", { withTtl: true }))?.ttlMs, undefined);
  await kv.delete("key", { ifRevision: renewed });
  assert.equal(await kv.get("key"), undefined);
  assert.equal(await kv.delete("key"), 0n);
});

test("text, byte order marks, binary data and large counters come back unchanged", async () => {
  for (const text of ["", "\ufeffmarked", "\ufeff\0binary", '😀 "\\\n\u2028']) {
    await kv.put("text", text);
    assert.equal((await kv.get("text"))?.text(), text);
  }

  const bytes = Uint8Array.from({ length: 20_000 }, (_, index) => index);
  const key = bytes.subarray(250, 260);
  await kv.put(key, bytes);
  assert.deepEqual((await kv.get(key))?.bytes, bytes);
  assert.deepEqual((await kv.get(key))?.keyBytes, key);

  await kv.increment("counter", 2n ** 62n, { ttl: 3_600_000 });
  assert.equal(await kv.increment("counter", -1), 2n ** 62n - 1n);
});

test("each of many queued sales succeeds or reports the empty stock, and later writes still run", async () => {
  await kv.put("stock", "3");
  const sales = Array.from({ length: 5 }, () => later(kv.increment("stock", -1, { atLeast: 0 })));
  assert.equal(await kv.increment("stock", 10, { atMost: 10 }), 10n);

  assert.deepEqual(await Promise.all(sales.slice(0, 3)), [2n, 1n, 0n]);
  for (const sale of sales.slice(3)) {
    await assert.rejects(sale, { kind: "Conflict", outcome: "NotApplied", key: "stock", counter: 0n });
    assert.equal(await sale.catch((error) => error.current), undefined);
  }
});

test("a bound is exact beyond 53 bits, and it or an overflow rejects a whole transaction", async () => {
  const limit = 2n ** 62n + 1n;
  assert.equal(await kv.increment("quota", limit, { atMost: limit }), limit);

  const put = [{ key: "upload", value: "" }];
  const bounded = kv.transact({ put, increment: [{ key: "quota", by: 1, atMost: limit }] });
  await assert.rejects(bounded, { kind: "Conflict", key: "quota", counter: limit });
  const overflowing = kv.transact({ put, increment: [{ key: "quota", by: limit }] });
  await assert.rejects(overflowing, { kind: "Invalid", key: "quota" });
  await assert.rejects(kv.increment("quota", limit), { kind: "Invalid", key: "quota" });
  await assert.rejects(kv.increment("quota", 1, { atLeast: 1, atMost: 0 }), { kind: "Invalid" });
  assert.equal(await kv.get("upload"), undefined);
});

test("keepTtl does not create a key", async () => {
  const absent = { kind: "Conflict", outcome: "NotApplied", current: 0n, message: /absent/ };
  await assert.rejects(kv.put("expired", "", { keepTtl: true }), absent);
  const put = [{ key: "expired", value: "", keepTtl: true }];
  await assert.rejects(kv.transact({ put }), { ...absent, key: "expired" });
  assert.equal(await kv.get("expired"), undefined);
});

test("a scan crosses pages in both directions", async () => {
  await Promise.all([..."abcde"].map((letter) => kv.put(`scan/${letter}`, letter)));
  async function letters(options: ScanOptions): Promise<string> {
    let found = "";
    for await (const entry of kv.scan({ pageSize: 2, ...options })) found += entry.key.at(-1);
    return found;
  }

  assert.equal(await letters({ prefix: "scan/" }), "abcde");
  assert.equal(await letters({ prefix: "scan/", reverse: true, limit: 3 }), "edc");
  assert.equal(await letters({ from: "scan/b", to: "scan/e" }), "bcd");

  const { value } = await kv.scan({ prefix: "scan/", keysOnly: true }).next();
  assert.throws(() => value?.text(), /keysOnly/);
});

test("a transaction reads, writes and publishes, or names its conflict", async () => {
  await created("orders");
  await kv.put("price", "7");
  const order = {
    require: [{ key: "order", revision: 0n }],
    get: [{ key: "price" }, { key: "absent" }],
    put: [{ key: "order", value: "lamp" }],
    delete: [{ key: "basket" }],
    increment: [{ key: "sold", by: 1 }],
    publish: [{ topic: "orders", value: "lamp" }],
  };

  const { revisions, reads, published } = await kv.transact(order);
  assert.equal(revisions.length, 3);
  assert.deepEqual(
    reads?.map((entry) => entry && [entry.key, entry.text()]),
    [["price", "7"], undefined],
  );
  assert.equal(published?.offset, 0n);
  await assert.rejects(kv.transact(order), { kind: "Conflict", key: "order", current: revisions[0] });
});

test("a watch resumes from the position of each event", async () => {
  await kv.put("watch/a", "1");
  let watch = await kv.watch({ prefix: "watch/", initial: true });
  assert.equal((await watch.next()).value.type, "exists");
  assert.equal((await watch.next()).value.type, "synced");
  await kv.delete("watch/a");
  await kv.put("watch/a", "2", { ttl: 1 });

  for (const type of ["delete", "put", "expired"]) {
    assert.equal((await watch.next()).value.type, type);
    watch.close();
    watch = await kv.watch({ prefix: "watch/", after: watch.position });
  }
});

test("a topic is described, deduplicates, has a history, and is deleted", async () => {
  const topic = await created("7", { maxBytes: "1MiB", maxAge: 3_600_000, maxAttempts: 3, groups: ["8"] });
  for (const id of ["a", "b", "c"]) await topic.publish(id, { id });
  assert.equal((await topic.publish("c", { id: "c" })).duplicate, true);
  assert.deepEqual(
    (await topic.history({ before: 2n, limit: 1 })).map((old) => old.text()),
    ["b"],
  );

  const description = await topic.describe();
  assert.equal(description.maxBytes, 1n << 20n);
  assert.equal(description.maxAgeMs, 3_600_000);
  assert.deepEqual(description.groups, [{ name: "8", waiting: 3n, pending: 0n, dead: 0n }]);

  await topic.delete();
  await assert.rejects(topic.subscribe(), { kind: "NotFound" });
});

test("a subscriber learns how many messages were deleted while it was away", async () => {
  const topic = await created("short", { maxMessages: 2, whenFull: "drop-oldest" });
  for (const value of "abcde") await topic.publish(value);

  const stream = await topic.subscribe({ from: "offset:1" });
  assert.deepEqual((await stream.next()).value, {
    type: "dropped",
    partition: 0,
    count: 2n,
    position: stream.position,
  });
  assert.deepEqual(await read(stream, 2), ["d", "e"]);
});

test("a backlog of large messages arrives without a reconnect", async () => {
  const topic = await created("large");
  const values = [..."abcde"].map((letter) => letter.repeat(1_000_000));
  for (const value of values) await topic.publish(value);

  const issued = await kv.createTicket({ user: "ada", subscribe: ["large"] }, { ttl: "1h" });
  const states: string[] = [];
  const reader = connect(playground.sockets, {
    ticket: issued,
    onStatus: ({ state }) => states.push(state),
  });
  cleanups.push(() => reader.close());

  const stream = await reader.topic("large").subscribe({ from: "start" });
  assert.deepEqual(await read(stream, 5), values);
  assert.ok(!states.slice(states.indexOf("connected")).includes("disconnected"));
});

test("a ticket names its sender, grants only its rights, and ends loops when it is revoked", async () => {
  await created("room.7");
  const ticket = await kv.createTicket({ user: "ada", subscribe: ["room.*"], publish: ["room.7"] }, { ttl: "1h" });
  const ada = client(ticket);
  assert.deepEqual(await ada.ready(), { user: "ada" });
  await assert.rejects(ada.get("key"), { kind: "Denied" });

  const stream = await ada.topic("room.7").subscribe();
  await kv.renewTicket(ticket, "2h");
  await ada.topic("room.7").publish("hello");
  assert.equal((await stream.next()).value.key, "ada");

  const waiting = later(stream.next());
  assert.equal(await kv.revokeTicket(`${ticket}\n`), true);
  await assert.rejects(waiting, { kind: "Denied" });
  await assert.rejects(kv.renewTicket(ticket, "1h"), { kind: "Conflict" });
});

test("a ticket's prefix ends in a separator, unless it is listed as unterminated", async () => {
  const refusal = { kind: "Invalid", outcome: "NotApplied", message: /also covers/ };
  await assert.rejects(kv.createTicket({ user: "ada", read: ["a/7"] }, { ttl: "1h" }), refusal);
  await assert.rejects(kv.createTicket({ user: "ada", write: ["a/zoé"] }, { ttl: "1h" }), refusal);

  const ticket = await kv.createTicket({ user: "ada", read: ["a/7"], unterminated: ["a/7"] }, { ttl: "1h" });
  assert.equal(await client(ticket).get("a/71"), undefined);
});

test("a ticket names single keys", async () => {
  const rights = { user: "7", readKeys: ["p/7"], writeKeys: ["p/7"] };
  const holder = client(await kv.createTicket(rights, { ttl: "1h" }));

  await holder.put("p/7", "mine");
  assert.equal((await holder.get("p/7"))?.value, "mine");
  await assert.rejects(holder.put("p/71", "mine"), { kind: "Denied" });
});

test("the class from the package `ws` works as the option WebSocket", async () => {
  const viaWs = connect(playground.sockets, { ticket: playground.ticket, WebSocket: RawSocket, timeout: 60_000 });
  cleanups.push(() => viaWs.close());

  await viaWs.put("via-ws", "stored");
  assert.equal((await viaWs.get("via-ws"))?.value, "stored");
});

test("apps and extensions connect from their listed origins", async () => {
  const origins = ["capacitor://localhost", "tauri://localhost", "chrome-extension://abcdef", "moz-extension://0a-1b"];
  const server = await startSocketServer(playground, "--origins", origins.join());
  cleanups.push(server.stop);
  // The `ws` that is built into Bun ignores the option `origin`, and needs a listener for errors that stays.
  const open = (origin: string) =>
    new Promise((resolve, reject) => {
      const socket = new RawSocket(server.url, "kv.v1", { headers: { origin } });
      socket.on("open", () => resolve(socket));
      socket.on("error", reject);
    });

  for (const origin of origins) await open(origin);
  for (const origin of ["ionic://localhost", "chrome-extension://other", "null"]) await assert.rejects(open(origin));
});

test("a backend's 5,000 spread publishes at once reach all partitions, each in order", async () => {
  const topic = await created("burst", { partitions: 4 });
  const places = await Promise.all(
    Array.from({ length: 5_000 }, (_, number) => topic.publish(String(number), { spread: true })),
  );

  for (const partition of [0, 1, 2, 3]) {
    const own = [...places.entries()].filter(([, place]) => place.partition === partition);
    assert.ok(own.length > 0);
    assert.deepEqual(
      own.map(([, { offset }]) => Number(offset)),
      [...own.keys()],
    );
    const stored = await topic.history({ partition });
    assert.deepEqual(
      stored.map((message) => message.json()),
      own.slice(-50).map(([number]) => number),
    );
  }
});

test("a backend's messages stay in one partition, and in an ordered topic even spread ones do", async () => {
  const wide = await created("wide", { partitions: 4 });
  const ordered = await created("ordered", { partitions: 4, queue: true, ordered: true });
  for (const publish of [
    () => wide.publish("", { key: "a" }),
    () => wide.publish("", { id: "a" }),
    () => wide.publish(""),
    () => wide.publish("", { spread: false }),
    () => ordered.publish("", { spread: true }),
  ]) {
    const places = await Promise.all(Array.from({ length: 20 }, publish));
    assert.equal(new Set(places.map(({ partition }) => partition)).size, 1);
  }
});

test("a burst fills a small topic to its last place", async () => {
  for (const values of ["abcd", "abcdefgh"]) {
    const topic = await created(`small.${values}`, { maxMessages: 3, whenFull: "refuse" });
    const publishes = [...values].map((value) => later(topic.publish(value)));
    for (const publish of publishes.slice(3)) await assert.rejects(publish, { kind: "Full", outcome: "NotApplied" });
    assert.deepEqual(
      (await topic.history()).map(({ value }) => value),
      [..."abc"],
    );
  }
});

for (const signal of ["SIGKILL", "SIGTERM"] as const) {
  test(`each message comes once and in order when its server gets ${signal}`, async () => {
    await created(signal);
    const servers = await Promise.all([startSocketServer(playground), startSocketServer(playground)]);
    cleanups.push(...servers.map(({ stop }) => stop));
    const moving = client(
      playground.ticket,
      servers.map(({ url }) => url),
    );
    const stream = await moving.topic(signal).subscribe();
    const server = servers.find(({ url }) => url.href === moving.status.url);
    assert.ok(server);

    const values = [..."abcdefgh"];
    const publishes = values.map((value) => moving.topic(signal).publish(value));
    await publishes[0];
    await server.stop(signal);
    await moving.topic(signal).publish("last");
    assert.deepEqual(await read(stream, 9), [...values, "last"]);
  });
}

test("the chat's backend serves its page, tickets and old messages", async () => {
  const server = createServer(await chatBackend(kv, playground.sockets)).listen(0, "127.0.0.1");
  cleanups.push(() => server.close());
  await once(server, "listening");
  async function ask(path: string, method = "GET"): Promise<string> {
    const { port } = server.address() as AddressInfo;
    return (await fetch(`http://127.0.0.1:${port}${path}`, { method, headers: { connection: "close" } })).text();
  }

  await client(JSON.parse(await ask("/ticket?name=ada", "POST")))
    .topic("chat.lobby")
    .publish("hello");
  assert.match(await ask("/history?before=1"), /"user":"ada","text":"hello"/);
  assert.match(await ask("/"), /<title>Lobby/);
  assert.match(await ask("/ticket", "POST"), /user must be/);
});
