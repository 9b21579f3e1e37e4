// A program that uses all that the TypeScript API gained in release 0.1.5.
//
// It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import type { Bytes, CallbackOptions, KvError, Rights, TopicEvent, WatchEvent } from "kv-client";
import { connect } from "kv-client";
import { WebSocket } from "ws";
import { startPlayground } from "../examples/playground.js";
import "./servers.js";

const playground = await startPlayground("--shards", "2", "--log-level", "error");
const kv = connect(playground.sockets, { ticket: playground.ticket, WebSocket, timeout: 60_000 });
after(async () => {
  kv.close();
  await playground.stop();
});

test("results of 0.1.5 have plain values, and turn into JSON", async () => {
  const revision = await kv.put("text", "plain");
  const entry = await kv.get("text");
  assert.ok(entry);
  const value: Bytes | undefined = structuredClone(entry).value;
  assert.equal(value, "plain");
  const json: Record<string, unknown> = entry.toJSON();
  assert.equal(json.revision, String(revision));

  const bytes = new Uint8Array([255, 1]);
  await kv.put(bytes, bytes);
  const binary = await kv.get(bytes);
  assert.deepEqual(binary?.value, bytes);
  const { key64, value64 } = JSON.parse(JSON.stringify(binary));
  assert.deepEqual([key64, value64], ["/wE=", "/wE="]);
});

test("streams of 0.1.5 take callbacks", async () => {
  await kv.put("watched", "1");
  const change = await new Promise<WatchEvent>((resolve, onError) => {
    const stop: () => void = kv.watch(
      (event) => {
        stop();
        resolve(event);
      },
      { key: "watched", initial: true, onError },
    );
  });
  assert.equal(change.type, "exists");

  const room = kv.topic("room");
  await room.create();
  assert.equal(JSON.parse(JSON.stringify(await room.publish("hello"))).offset, "0");
  const message = await new Promise<TopicEvent>((resolve, onError) => {
    const stop: () => void = room.subscribe(
      (event) => {
        stop();
        resolve(event);
      },
      { from: "start", onError },
    );
  });
  assert.ok(message.type === "message");
  assert.equal(message.value, "hello");

  const stream = await room.subscribe();
  assert.deepEqual([kv, room, stream].map(String), ["[object Client]", "[object Topic]", "[object Stream]"]);
  stream.close();
});

test("a ticket of 0.1.5 names single keys, and is refreshed", async (context) => {
  let rights: Rights = { user: "ada", readKeys: ["profile/7"] };
  const ticket = () => kv.createTicket(rights, { ttl: "1h" });
  const ada = connect(playground.sockets, { ticket, WebSocket, timeout: 60_000 });
  context.after(() => ada.close());
  await assert.rejects(ada.put("profile/7", "Ada"), { kind: "Denied" });

  rights = { ...rights, writeKeys: ["profile/7"] };
  const { user } = await ada.refreshTicket({ timeout: 60_000, signal: new AbortController().signal });
  assert.equal(user, "ada");
  await ada.put("profile/7", "Ada");
  assert.equal((await ada.get("profile/7"))?.value, "Ada");

  const refusal = await new Promise<KvError>((onError, onEvent) => {
    const options: CallbackOptions = { onError };
    ada.watch(onEvent, { key: "profile/71", initial: true, ...options });
  });
  assert.equal(refusal.kind, "Denied");
});
