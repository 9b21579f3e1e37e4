// Keyv's own suite for stores, run on examples/keyv.ts with a narrow ticket.

import keyvTestSuite, { keyvIteratorTests } from "@keyv/test-suite";
import Keyv from "keyv";
import * as vitest from "vitest";
import { KvStore } from "../build/examples/keyv.js";
import { startPlayground, WebSocket } from "../build/examples/playground.js";
import { startSocketServer } from "../build/tests/servers.js";
import { connect } from "../dist/index.js";

const playground = await startPlayground("--log-level", "error");
// The suite expects calls to finish within its short times to live, so they must not wait for the rate limit.
const server = await startSocketServer(playground, "--user-calls-per-second", "100000");
const backend = connect(playground.sockets, { ticket: playground.ticket, WebSocket });
const ticket = await backend.createTicket({ user: "cache", read: ["keyv/"], write: ["keyv/"] }, { ttl: "1h" });
const kv = connect(server.url, { ticket, WebSocket });
backend.close();

vitest.afterAll(async () => {
  kv.close();
  await server.stop();
  await playground.stop();
});

keyvTestSuite(vitest, Keyv, () => new KvStore(kv));
keyvIteratorTests(vitest, Keyv, () => new KvStore(kv));
