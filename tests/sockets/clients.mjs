// The clients of faults.py. Each user publishes to all rooms, follows them, increments a counter and watches all
// counters. Standard output is the history, as JSON lines. The writes stop after a line on standard input, and the
// process ends when standard input does.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, KvError } from "../../kv-client/js/dist/index.js";
import { WebSocket } from "./ws.mjs";

/** @import { Client, Stream, TopicEvent, WatchEvent } from "../../kv-client/js/dist/index.js" */

/**
 * @type {{
 *   urls: string[], rooms: string[], users: { name: string, ticket: string, timeout: number }[],
 *   seed: number, pauseMs: number, cuts: boolean, deduplicates: boolean,
 * }}
 */
const plan = JSON.parse(process.argv[2] ?? "");

const PUBLISHES_PER_CUT = 100;
/** Some batches exceed the short room, and are then stored message by message. */
const MOST_IN_BURST = 7;
/** All but the first increment of a burst travel as a chain. */
const MOST_INCREMENTS = 4;
const MODULUS = 2 ** 31 - 1;

let isWriting = true;
let randomState = (plan.seed % (MODULUS - 1)) + 1;

/** @param {number} bound */
function randomBelow(bound) {
  randomState = (randomState * 48271) % MODULUS;
  return randomState % bound;
}

/**
 * @param {string} type
 * @param {object} fields
 */
function record(type, fields = {}) {
  const line = { type, ...fields, time: new Date() };
  console.log(JSON.stringify(line, (_, value) => (typeof value === "bigint" ? Number(value) : value)));
}

/** Cuts the connection just after some publishes, and defeats deduplication, as far as the plan says so. */
class FaultySocket extends WebSocket {
  /**
   * @override
   * @param {string} text
   */
  send(text) {
    const call = JSON.parse(text);
    if (!call.method.startsWith("publish")) return super.send(text);

    const messages = call.params.messages ?? [call.params];
    if (call.params.messages) record("batch");
    if (call.params.resend) record("resend", { value: messages[0].value });
    for (const holder of call.params.id ? [call.params] : messages) {
      if (!plan.deduplicates) holder.id = randomUUID();
    }
    super.send(JSON.stringify(call));

    if (plan.cuts && randomBelow(PUBLISHES_PER_CUT) === 0) {
      record("cut");
      this.removeAllListeners("message");
      setTimeout(() => this.terminate(), randomBelow(50));
    }
  }
}

/**
 * @param {string[]} urls
 * @param {(typeof plan.users)[number]} user
 */
function open(urls, { name, ticket }) {
  return connect(urls, { ticket, WebSocket: FaultySocket, logger: (text) => record("log", { user: name, text }) });
}

/**
 * Records a write with its outcome.
 * @param {string} type
 * @param {object} fields
 * @param {Promise<object>} call
 */
async function write(type, fields, call) {
  try {
    record(type, { ...fields, ...(await call), outcome: "Ok" });
  } catch (error) {
    if (!(error instanceof KvError)) throw error;
    record(type, { ...fields, outcome: error.outcome, kind: error.kind, text: error.message });
  }
}

/**
 * Publishes in bursts, whose order the client must keep although nobody awaits the single calls.
 * @param {Client} kv
 * @param {(typeof plan.users)[number]} user
 * @param {string} room
 */
async function publish(kv, { name, timeout }, room) {
  for (let number = 0; isWriting;) {
    const burst = Array.from({ length: 1 + randomBelow(MOST_IN_BURST) }, () => {
      const value = `${name} ${++number} in ${room}`;
      return write("publish", { user: name, room, number, value }, kv.topic(room).publish(value, { timeout }));
    });
    await Promise.all(burst);
    await sleep(randomBelow(2 * plan.pauseMs + 1));
  }
}

/**
 * @param {Client} kv
 * @param {(typeof plan.users)[number]} user
 */
async function increment(kv, { name, timeout }) {
  const key = `counters/${name}`;
  while (isWriting) {
    const add = () => kv.increment(key, 1n, { timeout }).then((value) => ({ value }));
    const burst = Array.from({ length: 1 + randomBelow(MOST_INCREMENTS) }, add);

    // The judge needs the outcomes in the order of the calls.
    await Promise.allSettled(burst);
    for (const call of burst) await write("increment", { key }, call);
    await sleep(randomBelow(plan.pauseMs + 1));
  }
}

/**
 * Records a subscription. Its end, like any error of it, ends the process and so fails the run.
 * @param {string} reader
 * @param {string} room
 * @param {Stream<TopicEvent>} stream
 */
async function transcribe(reader, room, stream) {
  record("subscribed", { reader, room });
  for await (const event of stream) {
    const place = { reader, room, partition: event.partition };
    if (event.type === "dropped") record("dropped", { ...place, count: event.count });
    else record("message", { ...place, offset: event.offset, key: event.key, value: event.text() });
  }
  throw new Error(`the subscription of ${reader} to ${room} has ended`);
}

/**
 * @param {string} watcher
 * @param {Stream<WatchEvent>} stream
 */
async function transcribeWatch(watcher, stream) {
  record("watching", { watcher });
  for await (const event of stream) {
    const hasValue = event.type === "put" || event.type === "exists";
    record(event.type, hasValue ? { watcher, key: event.key, value: Number(event.text()) } : { watcher });
  }
  throw new Error(`the watch of ${watcher} has ended`);
}

process.stdin.on("end", () => process.exit());
const stop = once(process.stdin, "data");
const clients = plan.users.map((user) => ({ user, kv: open(plan.urls, user) }));

// All streams open before the first write, so every transcript begins at offset 0.
const firstPositions = new Map();
for (const { user, kv } of clients) {
  transcribeWatch(user.name, await kv.watch({ prefix: "counters/" }));
  for (const room of plan.rooms) {
    const stream = await kv.topic(room).subscribe();
    firstPositions.set(room, stream.position);
    transcribe(user.name, room, stream);
  }
}
record("started");

const counting = clients.map(({ user, kv }) => increment(kv, user));
const publishing = clients.flatMap(({ user, kv }) => plan.rooms.map((room) => publish(kv, user, room)));
await stop;

// Late readers resume at each server from before the first message, and catch up while the writes go on.
for (const [index, user] of plan.users.slice(0, plan.urls.length).entries()) {
  const kv = open(plan.urls.slice(index, index + 1), user);
  for (const [room, from] of firstPositions) {
    transcribe(`late ${user.name}`, room, await kv.topic(room).subscribe({ from }));
  }
}
await sleep(1000);

isWriting = false;
await Promise.all([...counting, ...publishing]);
record("stopped");
