// The order of writes, and the requests that they share.

import assert from "node:assert/strict";
import { OutcomeUnknown } from "kv-client";
import { failure, later, PUBLISHED, scripted } from "./script.js";

const BATCHES = { batch_messages: 32 };

function stored(offset: number) {
  return { result: { ...PUBLISHED, offset: String(offset) } };
}

function values({ messages }: Record<string, unknown>): string {
  return (messages as { value: string }[]).map(({ value }) => value).join("");
}

scripted("no write to a key overtakes a refused one, and other keys don't wait", async (script, kv) => {
  const socket = await script.accept();
  later(kv.put("a", "1"));
  later(kv.delete(Uint8Array.of(97)));
  later(kv.transact({ delete: [{ key: "a" }, { key: "b" }] }));
  later(kv.increment("b"));
  later(kv.renew("c", 1));
  socket.take("put").refuse("Overloaded");
  socket.take("renew");
  await script.pass(250);

  for (const method of ["put", "delete", "transact", "increment"]) {
    assert.equal(socket.requests.length, 1);
    socket.take(method).refuse("Conflict");
  }
});

scripted("transactions wait for earlier publishes to their topic, but not for each other", async (script, kv) => {
  const transact = (topic: string) => later(kv.transact({ publish: [..."xy"].map((value) => ({ topic, value })) }));
  for (const value of "ab") later(kv.topic("room").publish(value));
  for (const topic of ["room", "room", "hall"]) transact(topic);
  later(kv.topic("room").publish("c"));

  const socket = await script.accept(BATCHES);
  assert.equal(socket.requests.length, 2);
  socket.take("publish_batch").refuse("Overloaded");
  socket.take("transact");
  await script.pass(250);

  assert.equal(socket.requests.length, 1);
  socket.take("publish_batch").answer({ answers: [stored(0), stored(1)] });
  for (const method of ["transact", "transact", "publish"]) socket.take(method);
});

scripted("a batch is resent as it was, whoever has given up or joined", async (script, kv) => {
  const room = kv.topic("room");
  const controller = new AbortController();
  const aborted = later(room.publish("a", { signal: controller.signal }));
  const kept = room.publish("b");
  const socket = await script.accept(BATCHES);
  const lost = socket.take("publish_batch").params;
  socket.break();
  controller.abort();
  later(room.publish("c"));

  const next = await script.accept(BATCHES);
  next.take("publish_batch").refuse("Overloaded");
  await script.pass(250);
  const resent = next.take("publish_batch");
  assert.deepEqual(resent.params, { ...lost, resend: true, timeout: resent.params.timeout });
  resent.answer({ answers: [stored(0), stored(1)] });

  await assert.rejects(aborted, OutcomeUnknown);
  assert.equal((await kept).offset, 1n);
  assert.equal(next.take("publish").params.value, "c");
});

scripted("only the uncertain part of a batch keeps the batch's id", async (script, kv) => {
  for (const value of "abcde") later(kv.topic("room").publish(value));
  const socket = await script.accept(BATCHES);
  const first = socket.take("publish_batch");
  const unknown = { error: failure("Timeout", { outcome: "Unknown" }) };
  const refused = { error: failure("Unavailable") };
  first.answer({ answers: [stored(0), unknown, refused, unknown, refused] });
  await script.pass(250);

  const resent = socket.take("publish_batch");
  assert.equal(values(resent.params), "bd");
  assert.equal(resent.params.id, first.params.id);
  resent.answer({ answers: [stored(0), stored(1)] });

  const rest = socket.take("publish_batch");
  assert.equal(values(rest.params), "ce");
  assert.notEqual(rest.params.id, first.params.id);
});

scripted("an uncertain batch is not taken apart for a server without batches", async (script, kv) => {
  const publishes = [..."ab"].map((value) => later(kv.topic("room").publish(value)));
  (await script.accept(BATCHES)).break();
  (await script.accept()).take("publish_batch").refuse("Invalid");
  for (const publish of publishes) await assert.rejects(publish, OutcomeUnknown);
});

scripted("a batch stays within the server's limit of bytes", async (script, kv) => {
  for (let count = 0; count < 3; count++) later(kv.topic("room").publish("€".repeat(10_000)));
  assert.equal(values((await script.accept(BATCHES)).take("publish_batch").params).length, 20_000);
});

scripted("a forbidden publish fails alone", async (script, kv) => {
  const good = kv.topic("room").publish("a");
  const bad = kv.topic("room").publish("b", { key: "grace" });
  const socket = await script.accept(BATCHES);
  socket.take("publish_batch").refuse("Denied");
  socket.take("publish").answer(PUBLISHED);
  socket.take("publish").refuse("Denied");
  await Promise.all([good, assert.rejects(bad, { kind: "Denied" })]);
});

scripted("a put on a dead link does not take the next one with it", async (script, kv) => {
  await script.accept();
  const lost = later(kv.put("a", "1"));
  later(kv.put("a", "2"));
  await script.pass(5_100);
  assert.equal((await script.accept()).take("put").params.value, "2");
  await assert.rejects(lost, OutcomeUnknown);
});
