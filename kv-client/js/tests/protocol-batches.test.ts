// Checks batches, tickets for single keys and heartbeats in the WebSocket protocol `kv.v1`, with literal frames.
// transcript.ts explains the notation.

import assert from "node:assert/strict";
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

async function greet(ticket: string, all: boolean): Promise<Transcript> {
  const peer = await Transcript.open(playground.sockets, "kv.v1");
  peers.push(peer);
  await peer.play(`
    > {"jsonrpc":"2.0","id":0,"method":"hello","params":{"ticket":"${ticket}"}}
    < {"jsonrpc":"2.0","id":0,"result":{"all":${all},"limits":{"batch_messages":"<number>"}}}
  `);
  return peer;
}

test("frames spread messages, and publish batches", async () => {
  const backend = await greet(playground.ticket, true);
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"create_topic","params":{"topic":"wide","partitions":2,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{}}
    > {"jsonrpc":"2.0","id":2,"method":"publish","params":{"topic":"wide","value":"a","spread":3,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"partition":1,"offset":"0"}}

    > {"jsonrpc":"2.0","id":3,"method":"publish_batch","params":{"topic":"wide","id":"both","timeout":"60s",
        "messages":[{"value":"b","key":"ada","spread":0},{"value64":"/wE=","key64":"/wA=","spread":1}]}}
    < {"jsonrpc":"2.0","id":3,"result":{"answers":[
        {"result":{"partition":0,"offset":"0","duplicate":false,"delayed":false}},
        {"result":{"partition":1,"offset":"1","duplicate":false,"delayed":false}}]}}
    > {"jsonrpc":"2.0","id":4,"method":"publish_batch","params":{"topic":"wide","id":"both","resend":true,"timeout":"60s",
        "messages":[{"value":"b","key":"ada","spread":0},{"value64":"/wE=","key64":"/wA=","spread":1}]}}
    < {"jsonrpc":"2.0","id":4,"result":{"answers":[{"result":{"duplicate":true}},{"result":{"duplicate":true}}]}}

    > {"jsonrpc":"2.0","id":5,"method":"publish_batch","params":{"topic":"wide","timeout":"60s",
        "messages":[{"value":"c","id":"own","delay":"1h"},{"value":"${"x".repeat(1_100_000)}"}]}}
    < {"jsonrpc":"2.0","id":5,"result":{"answers":[{"result":{"delayed":true}},
        {"error":{"code":"<number>","message":"<text>","data":{"kind":"Invalid","outcome":"NotApplied"}}}]}}
    > {"jsonrpc":"2.0","id":6,"method":"publish_batch","params":{"topic":"wide","id":"too long","timeout":"60s",
        "messages":[{"value":"d"},{"value":"${"x".repeat(1_100_000)}"}]}}
    < {"jsonrpc":"2.0","id":6,"result":{"answers":[null,null]}}
  `);
});

test("a ticket names single keys, and beats announce a long message and the ticket's end", async () => {
  const key = "tickets/a8ae6e6ee929abea3afcfc5258c8ccd6f85273e0d4626d26c7279f3250f77c8e";
  const backend = await greet(playground.ticket, true);
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":{"key":"${key}","ttl":"1h","timeout":"60s",
        "value":${JSON.stringify('{"user":"ada","read_keys":["p/7"],"write_keys":["p/7"]}')}}}
    < {"jsonrpc":"2.0","id":1,"result":{"revision":"<decimal>"}}
  `);

  // Plain beats can come at any time, so the transcript can't name the next one.
  const ada = await greet("0123456789abcdef".repeat(4), false);
  const announced: string[] = [];
  ada.socket.on("message", (data) => {
    const { method, params } = JSON.parse(String(data));
    if (method === "beat" && params?.next) announced.push(params.next);
  });
  await ada.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":{"key":"p/7","value":"${"x".repeat(30_000)}","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{"revision":"#long"}}
    > {"jsonrpc":"2.0","id":2,"method":"get","params":{"key":"p/7","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"revision":"#long"}}
    > {"jsonrpc":"2.0","id":3,"method":"get","params":{"key":"p/71","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"error":{"data":{"kind":"Denied"}}}
  `);

  await backend.play(`
    > {"jsonrpc":"2.0","id":2,"method":"delete","params":{"key":"${key}","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"revision":"<decimal>"}}
  `);
  await ada.closed;
  assert.deepEqual(announced, ["long", "close"]);
});
