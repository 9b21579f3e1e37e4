// Checks chained writes in the WebSocket protocol `kv.v1`, with literal frames.
// transcript.ts explains the notation.

import { after, test } from "node:test";
import { startPlayground } from "../examples/playground.js";
import "./servers.js";
import { Transcript } from "./transcript.js";

const playground = await startPlayground("--shards", "2", "--log-level", "error");
const peers: Transcript[] = [];
after(async () => {
  for (const peer of peers) peer.socket.terminate();
  await playground.stop();
});

async function greet(): Promise<Transcript> {
  const peer = await Transcript.open(playground.sockets, "kv.v1");
  peers.push(peer);
  await peer.play(`
    > {"jsonrpc":"2.0","id":0,"method":"hello","params":{"ticket":"${playground.ticket}"}}
    < {"jsonrpc":"2.0","id":0,"result":{"chains":true}}
  `);
  return peer;
}

test("each write method can follow the previous write", async () => {
  const backend = await greet();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":{"key":"count","value":"1","timeout":"60s"}}
    > {"jsonrpc":"2.0","id":2,"method":"delete","params":{"key":"count","follows":1,"timeout":"60s"}}
    > {"jsonrpc":"2.0","id":"three","method":"put","params":{"key":"count","value":"40","follows":2,"timeout":"60s"}}
    > {"jsonrpc":"2.0","id":4,"method":"increment","params":{"key":"count","by":"2","follows":"three","timeout":"60s"}}
    > {"jsonrpc":"2.0","id":5,"method":"renew","params":{"key":"count","ttl":"1h","follows":4,"timeout":"60s"}}
    > {"jsonrpc":"2.0","id":6,"method":"transact","params":{"follows":5,"timeout":"60s",
        "put":[{"key":"count","value":"last"}]}}
    < {"jsonrpc":"2.0","id":1,"result":{"revision":"<decimal>"}}
    < {"jsonrpc":"2.0","id":2,"result":{"revision":"<decimal>"}}
    < {"jsonrpc":"2.0","id":"three","result":{"revision":"<decimal>"}}
    < {"jsonrpc":"2.0","id":4,"result":{"value":"42"}}
    < {"jsonrpc":"2.0","id":5,"result":{}}
    < {"jsonrpc":"2.0","id":6,"result":{}}

    > {"jsonrpc":"2.0","id":7,"method":"get","params":{"key":"count","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":7,"result":{"value":"last"}}
  `);
});

test("a write runs after a conflict, but not after a write that the socket server rejected", async () => {
  const backend = await greet();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":{"key":"seat","value":"a","if_revision":"7","timeout":"60s"}}
    > {"jsonrpc":"2.0","id":2,"method":"put","params":{"key":"seat","value":"b","follows":1,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"error":{"data":{"kind":"Conflict","outcome":"NotApplied"}}}
    < {"jsonrpc":"2.0","id":2,"result":{"revision":"#stored"}}

    > {"jsonrpc":"2.0","id":3,"method":"put","params":{"value":"without a key","follows":2,"timeout":"60s"}}
    > {"jsonrpc":"2.0","id":4,"method":"put","params":{"key":"seat","value":"c","follows":3,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"error":{"data":{"kind":"Invalid","outcome":"NotApplied"}}}
    < {"jsonrpc":"2.0","id":4,"error":{"data":{"kind":"Unavailable","outcome":"NotApplied"}}}

    > {"jsonrpc":"2.0","id":5,"method":"get","params":{"key":"seat","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{"value":"b","revision":"#stored"}}
  `);
});
