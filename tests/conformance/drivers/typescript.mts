// Runs the table's requests with the TypeScript client. The arguments are the socket server's URL, a ticket with the
// `all` permission, and optionally the rights of a narrower ticket to use instead.

import process from "node:process";
import { createInterface } from "node:readline";
import type { Transaction } from "../../../kv-client/js/dist/index.js";
import { connect, KvError } from "../../../kv-client/js/dist/index.js";

/** A request's parameters. The client receives all that an operation doesn't use itself, and rejects unknown ones. */
type Request = Record<"key" | "value" | "topic", string> & {
  ttl: number;
  by: bigint;
  ifAbsent?: boolean;
  timeout?: number;
};

const TIMEOUT_MS = 60_000;

const [url = "", backendTicket = "", rights] = process.argv.slice(2);
const backend = connect(url, { ticket: backendTicket, timeout: TIMEOUT_MS });
const ticket = rights && (await backend.createTicket(JSON.parse(rights), { ttl: "1d" }));
const kv = ticket ? connect(url, { ticket, timeout: TIMEOUT_MS }) : backend;

const OPERATIONS: Record<string, (request: Request) => Promise<unknown>> = {
  get: async ({ key, ...options }) => (await kv.get(key, options))?.text(),
  async ttl({ key, ...options }) {
    const entry = await kv.get(key, { ...options, withTtl: true });
    return entry && (entry.ttlMs ?? 0);
  },
  async put({ key, value, ifAbsent, ...options }) {
    await kv.put(key, value, ifAbsent ? { ...options, ifRevision: 0n } : options);
  },
  async delete({ key, ...options }) {
    await kv.delete(key, options);
  },
  async renew({ key, ttl, ...options }) {
    await kv.renew(key, ttl, options);
  },
  increment: async ({ key, by, ...options }) => String(await kv.increment(key, by, options)),
  transact: async (parts) => (await kv.transact(parts as Transaction)).reads?.map((read) => read?.text()),

  async scan(options) {
    const keys = [];
    for await (const entry of kv.scan(options)) keys.push(entry.key);
    return keys;
  },
  async watch(options) {
    const keys = [];
    for await (const event of await kv.watch({ ...options, initial: true })) {
      if (event.type === "synced") break;
      if (event.type === "exists") keys.push(event.key);
    }
    return keys;
  },

  create_topic: ({ topic, ...options }) => kv.topic(topic).create(options),
  describe_topic: async ({ topic, ...options }) => Number((await kv.topic(topic).describe(options)).messages),
  delete_topic: ({ topic, ...options }) => kv.topic(topic).delete(options),
  async publish({ topic, value, ...options }) {
    await kv.topic(topic).publish(value, options);
  },
  async subscribe({ topic, ...options }) {
    for await (const event of await kv.topic(topic).subscribe({ ...options, from: "start" })) {
      return event.type === "message" ? event.text() : undefined;
    }
  },
};

async function respond(line: string): Promise<object> {
  const [operation, request] = JSON.parse(line, (_, value) => (value?.bigint ? BigInt(value.bigint) : value));
  const run = OPERATIONS[operation];
  if (!run) throw new Error(`the TypeScript driver has no operation ${operation}`);

  try {
    return { result: await run(request) };
  } catch (error) {
    if (error instanceof KvError) return { kind: error.kind, outcome: error.outcome, message: error.message };
    // The client throws a TypeError for an argument that it rejects without asking the server.
    if (error instanceof TypeError) return { kind: "Invalid", outcome: "NotApplied", message: error.message };
    throw error;
  }
}

for await (const line of createInterface({ input: process.stdin })) console.log(JSON.stringify(await respond(line)));
kv.close();
backend.close();
