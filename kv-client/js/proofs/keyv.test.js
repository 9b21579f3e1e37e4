// Keyv's own suite for stores, run on examples/keyv.ts with a narrow ticket.

import keyvTestSuite, { keyvIteratorTests } from "@keyv/test-suite";
import Keyv from "keyv";
import * as vitest from "vitest";
import { KvStore } from "../build/examples/keyv.js";
import { startPlayground } from "../build/examples/playground.js";
import { startSocketServer } from "../build/tests/servers.js";
import { connect } from "../dist/index.js";

const playground = await startPlayground("--log-level", "error");
// The suite expects calls to finish within its short times to live, so they must not wait for the rate limit.
const server = await startSocketServer(playground, "--user-calls-per-second", "100000");
const backend = connect(playground.sockets, { ticket: playground.ticket });
const ticket = await backend.createTicket({ user: "cache", read: ["keyv/"], write: ["keyv/"] }, { ttl: "1h" });
const kv = connect(server.url, { ticket });
backend.close();

vitest.afterAll(async () => {
  kv.close();
  await server.stop();
  await playground.stop();
});

// The suite was written for Keyv 5, so package.json overrides its peer dependency. This test expects a single boolean,
// and fails with Keyv 6's own in-memory store too. The batch test below replaces it.
const OUTDATED = ".deleteMany([keys]) with nonexistent keys resolves to false";
const it = (name, ...rest) => vitest.it.skipIf(name === OUTDATED)(name, ...rest);

// The suite also writes to `opts`, which stores no longer need in Keyv 6.
keyvTestSuite({ ...vitest, it }, Keyv, () => Object.assign(new KvStore(kv), { opts: {} }));
keyvIteratorTests(vitest, Keyv, () => new KvStore(kv));

vitest.it("batch calls return a result for each key", async ({ expect }) => {
  const keyv = new Keyv({ store: new KvStore(kv), namespace: "batches" });

  expect(await keyv.setMany([{ key: "present", value: 1 }])).toEqual([true]);
  expect(await keyv.hasMany(["present", "absent"])).toEqual([true, false]);
  expect(await keyv.deleteMany(["present", "absent"])).toEqual([true, false]);
});

vitest.it("clear keeps the keys of other namespaces", async ({ expect }) => {
  const open = (namespace) => new Keyv({ store: new KvStore(kv), namespace });
  await open("a::b").set("key", "kept");

  await open(undefined).clear();
  await open("a").clear();
  expect(await open("a::b").get("key")).toBe("kept");
});
