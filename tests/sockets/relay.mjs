// Lets test_protocol.py speak through the package `ws`. Each line of standard input becomes a message, and each message
// a line of standard output. The last line has the close code.

import { createInterface } from "node:readline";
import { WebSocket } from "./ws.mjs";

const socket = new WebSocket(process.argv[2] ?? "", "kv.v1");
socket.on("message", (data, isBinary) => console.log(isBinary ? "a binary frame" : String(data)));
socket.on("close", (code) => console.log(JSON.stringify({ closed: code })));

socket.on("open", async () => {
  for await (const line of createInterface(process.stdin)) {
    /** @type {string[]} */
    const fragments = JSON.parse(line);
    for (const [index, fragment] of fragments.entries()) {
      // A ping may come between the fragments of a message.
      if (index > 0) socket.ping();
      socket.send(fragment, { fin: index === fragments.length - 1 });
    }
  }
  socket.close(1000);
});
