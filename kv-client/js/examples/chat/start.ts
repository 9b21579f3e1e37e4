// Starts the chat example on a playground cluster. It listens on port 3000 unless `PORT` is set.

import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { createInterface } from "node:readline";
import { connect } from "kv-client";
import { startPlayground } from "../playground.js";
import { chatBackend } from "./backend.js";

const server = createServer().listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
await once(server, "listening").catch((error) => {
  console.error(`${error.message}; choose another port, such as PORT=3001`);
  process.exit(1);
});
const { port } = server.address() as AddressInfo;

const starting = startPlayground("--origins", `http://localhost:${port},http://127.0.0.1:${port}`);
const backend = starting.then(({ sockets, ticket }) => chatBackend(connect(sockets, { ticket }), sockets));
server.on("request", async (request, response) => (await backend)(request, response));
await backend;

console.log(`Open http://localhost:${port} in two windows. Ctrl-C ends the chat, and deletes its messages.`);
console.log("While you chat, try here:  \\kill 1   status   \\restart 1");
const playground = await starting;
for await (const command of createInterface({ input: process.stdin })) {
  if (command.trim() === "\\quit") process.exit();
  console.log((await playground.run(command)).output);
}
