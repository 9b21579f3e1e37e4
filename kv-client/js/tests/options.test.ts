// Checks that options reach a real cluster, and that results have their documented fields.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { type Consistency, connect, type Rights } from "kv-client";
import { startPlayground } from "../examples/playground.js";
import { read } from "./script.js";
import "./servers.js";

const playground = await startPlayground("--shards", "2", "--log-level", "error");
const kv = connect(playground.sockets, { ticket: playground.ticket, timeout: 60_000 });
after(async () => {
  kv.close();
  await playground.stop();
});

/** Compares only the fields that `expected` names. */
function assertFields<T extends object>(actual: T | undefined, expected: Partial<T>): void {
  for (const name in expected) assert.deepEqual(actual?.[name], expected[name], name);
}

test("a get accepts each consistency", async () => {
  for (const consistency of ["linearizable", "stale", "bounded=10s"] satisfies Consistency[]) {
    assert.equal(await kv.get("absent", { consistency }), undefined);
  }
});

test("concurrent puts to one key each return their own revision", async () => {
  const [first, second, third] = await Promise.all([kv.put("key", "1"), kv.put("key", "2"), kv.put("key", "3")]);
  assert.ok(first < second);
  assert.ok(second < third);
  assertFields(await kv.get("key"), { value: "3", revision: third });
});

test("an entry's JSON has its revision as a string, and binary data as Base64", async () => {
  const bytes = Uint8Array.of(255, 1);
  const revision = await kv.put(bytes, bytes);
  assertFields((await kv.get(bytes))?.toJSON(), { revision: String(revision), key64: "/wE=", value64: "/wE=" });
});

test("a scan starts after a key", async () => {
  for (const letter of "abc") await kv.put(`scan/${letter}`, letter);

  const keys = [];
  for await (const entry of kv.scan({ prefix: "scan/", after: "scan/a" })) keys.push(entry.key);
  assert.deepEqual(keys, ["scan/b", "scan/c"]);
});

test("a watch follows one key or a range", async () => {
  const watches = [
    await kv.watch({ key: "watch/b" }),
    await kv.watch({ key: "watch/b", catchUp: true }),
    await kv.watch({ from: "watch/b", to: "watch/c", keysOnly: true }),
  ];
  for (const key of ["watch/a", "watch/c", "watch/b"]) await kv.put(key, "1");

  for (const watch of watches) assertFields((await watch.next()).value, { type: "put", key: "watch/b" });
});

test("a topic reports the options that it was created with", async () => {
  const topic = kv.topic("jobs");
  await topic.create({
    partitions: 2,
    queue: true,
    ordered: true,
    maxMessages: 100n,
    maxAttempts: 3,
    whenFull: "refuse",
    dedupWindow: "1h",
    backoff: "1s..1m",
  });

  const description = await topic.describe();
  assertFields(description, { name: "jobs", queue: true, ordered: true, whenFull: "refuse" });
  assertFields(description, { maxMessages: 100n, maxAttempts: 3, messages: 0n, delayed: 0n });
  assertFields(description, { minBackoffMs: 1_000, maxBackoffMs: 60_000, dedupWindowMs: 3_600_000 });
  assertFields(description.partitions[1], { first: 0n, next: 0n, messages: 0n, bytes: 0n, dropped: 0n });
  assertFields(description.partitions[1], { delayed: 0n, delayedBytes: 0n, oldestTimeMs: null });
});

test("a topic's limits can be turned off", async () => {
  const topic = kv.topic("unlimited");
  await topic.create({ maxMessages: "none", maxBytes: "none", maxAge: "none", maxAttempts: "none" });
  assertFields(await topic.describe(), { maxMessages: null, maxBytes: null, maxAgeMs: null, maxAttempts: null });
});

test("a subscription starts by age or by count, and a publish can be delayed", async () => {
  const topic = kv.topic("news");
  await topic.create();
  for (const value of "ab") await topic.publish(value);

  assert.deepEqual(await read(await topic.subscribe({ from: "ago:1h" }), 1), ["a"]);
  assert.deepEqual(await read(await topic.subscribe({ from: "last:1" }), 1), ["b"]);
  assert.ok((await topic.history())[0]?.time instanceof Date);
  assertFields(await topic.publish("later", { delay: "1h" }), { delayed: true });
});

test("a refreshed ticket grants its new rights", async (context) => {
  let rights: Rights = { user: "ada", readKeys: ["profile/7"] };
  const ticket = () => kv.createTicket(rights, { ttl: "1h" });
  const ada = connect(playground.sockets, { ticket, timeout: 60_000 });
  context.after(() => ada.close());
  await assert.rejects(ada.put("profile/7", "Ada"), { kind: "Denied" });

  rights = { ...rights, writeKeys: ["profile/7"] };
  assert.equal((await ada.refreshTicket()).user, "ada");
  await ada.put("profile/7", "Ada");
});

test("a ticket is revoked only once", async () => {
  const ticket = await kv.createTicket({ user: "backend", all: true });
  assert.equal(await kv.revokeTicket(ticket), true);
  assert.equal(await kv.revokeTicket(ticket), false);
});
