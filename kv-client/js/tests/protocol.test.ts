// Checks the documented WebSocket protocol `kv.v1` with literal frames: each method, parameter and field.
// transcript.ts explains the notation.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { startPlayground } from "../examples/playground.js";
import { startSocketServer } from "./servers.js";
import { Transcript } from "./transcript.js";

const playground = await startPlayground("--shards", "2", "--log-level", "error");
const peers: Transcript[] = [];
after(async () => {
  for (const peer of peers) peer.socket.terminate();
  await playground.stop();
});

async function open(url: string | URL = playground.sockets): Promise<Transcript> {
  const peer = await Transcript.open(url, "kv.v1");
  peers.push(peer);
  return peer;
}

async function openBackend(url?: URL): Promise<Transcript> {
  const peer = await open(url);
  await peer.play(`
    > {"jsonrpc":"2.0","id":"first","method":"hello","params":{"ticket":"${playground.ticket}"}}
    < {"jsonrpc":"2.0","id":"first","result":{"user":"<text>"}}
  `);
  return peer;
}

// It waits for its first beat while the other tests run.
const idle = await openBackend();

test("frames write and read keys", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":
        {"key":"a","value":"1","ttl":"1h","if_revision":"0","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{"revision":"#first"}}
    > {"jsonrpc":"2.0","id":2,"method":"put","params":{"key":"a","value":"2","if_revision":"0","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"Conflict","outcome":"NotApplied","current":"#first"}}}
    > {"jsonrpc":"2.0","id":3,"method":"put","params":{"key":"a","value":"2","keep_ttl":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"result":{"revision":"#second"}}
    > {"jsonrpc":"2.0","id":4,"method":"get","params":
        {"key":"a","with_ttl":true,"consistency":"linearizable","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"result":{"key":"a","value":"2","revision":"#second","ttl_ms":"<number>"}}

    > {"jsonrpc":"2.0","id":5,"method":"renew","params":{"key":"a","ttl":"2h","if_revision":"#second","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{"revision":"<decimal>"}}
    > {"jsonrpc":"2.0","id":6,"method":"renew","params":{"key":"a","ttl":"none","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":6,"result":{"revision":"#renewed"}}
    > {"jsonrpc":"2.0","id":7,"method":"get","params":{"key":"a","with_ttl":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":7,"result":{"value":"2","ttl_ms":"<absent>"}}
    > {"jsonrpc":"2.0","id":8,"method":"delete","params":{"key":"a","if_revision":"#renewed","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":8,"result":{"revision":"<decimal>"}}
    > {"jsonrpc":"2.0","id":9,"method":"delete","params":{"key":"a","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":9,"result":{"revision":"0"}}

    > {"jsonrpc":"2.0","id":10,"method":"get","params":{"key":"absent","consistency":"stale","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":10,"result":null}
    > {"jsonrpc":"2.0","id":11,"method":"get","params":{"key":"absent","consistency":"bounded=10s","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":11,"result":null}
    > {"jsonrpc":"2.0","id":12,"method":"increment","params":
        {"key":"counter","by":"-9007199254740993","ttl":"1h","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":12,"result":{"value":"-9007199254740993"}}
    > {"jsonrpc":"2.0","id":13,"method":"put","params":{"key64":"/wA=","value64":"/wE=","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":13,"result":{"revision":"#binary"}}
    > {"jsonrpc":"2.0","id":14,"method":"get","params":{"key64":"/wA=","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":14,"result":{"key64":"/wA=","value64":"/wE=","revision":"#binary"}}
  `);
});

test("frames bound an increment", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"increment","params":{"key":"seats","by":"2","at_most":"2","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{"value":"2"}}
    > {"jsonrpc":"2.0","id":2,"method":"increment","params":{"key":"seats","by":"-3","at_least":"0","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"Conflict","outcome":"NotApplied","key":"seats","value":"2","current":"<absent>"}}}
    > {"jsonrpc":"2.0","id":3,"method":"transact","params":
        {"increment":[{"key":"seats","by":"1","at_least":"0","at_most":"2"}],"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"Conflict","outcome":"NotApplied","key":"seats","value":"2","current":"<absent>"}}}
  `);
});

test("frames scan", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"transact","params":
        {"put":[{"key":"s/a","value":"1"},{"key":"s/b","value":"2"},{"key":"s/c","value":"3"}],"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{"revisions":["#a","#b","#c"],"published":null}}
    > {"jsonrpc":"2.0","id":2,"method":"scan","params":
        {"prefix":"s/","limit":1,"consistency":"linearizable","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"entries":[{"key":"s/a","value":"1","revision":"#a"}],"more":true}}
    > {"jsonrpc":"2.0","id":3,"method":"scan","params":{"prefix":"s/","after":"s/b","keys_only":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"result":{"entries":[{"key":"s/c","value":"<absent>","revision":"#c"}],"more":false}}
    > {"jsonrpc":"2.0","id":4,"method":"scan","params":{"from":"s/a","to":"s/c","reverse":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"result":{"entries":[{"key":"s/b"},{"key":"s/a"}],"more":false}}

    > {"jsonrpc":"2.0","id":5,"method":"scan","params":{"prefix64":"cy8=","after64":"cy9i","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{"entries":[{"key":"s/c"}]}}
    > {"jsonrpc":"2.0","id":6,"method":"scan","params":{"from64":"cy9i","to64":"cy9j","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":6,"result":{"entries":[{"key":"s/b"}]}}
  `);
});

test("frames run a transaction", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"create_topic","params":{"topic":"orders","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{}}
    > {"jsonrpc":"2.0","id":2,"method":"put","params":{"key":"price","value":"7","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"revision":"#price"}}

    > {"jsonrpc":"2.0","id":3,"method":"transact","params":
        {"require":[{"key":"price","revision":"#price"}],"get":[{"key":"price"},{"key":"absent"}],
        "put":[{"key":"order","value":"lamp","ttl":"1h"},{"key":"price","value":"8","keep_ttl":true}],
        "delete":[{"key":"basket"}],"increment":[{"key":"sold","by":"1"}],
        "publish":[{"topic":"orders","key":"ada","value":"lamp"}],"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"result":
        {"revisions":["#order","<decimal>","<decimal>","<decimal>"],"reads":[{"value":"7","revision":"#price"},null],
        "published":{"partition":0,"offset":"0","duplicate":false,"delayed":false}}}
    > {"jsonrpc":"2.0","id":4,"method":"transact","params":
        {"require":[{"key":"order","revision":"0"}],"delete":[{"key":"price"}],"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"Conflict","outcome":"NotApplied","key":"order","current":"#order"}}}
  `);
});

test("frames watch", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":{"key":"w/a","value":"1","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{"revision":"#first"}}
    > {"jsonrpc":"2.0","id":2,"method":"watch","params":{"prefix":"w/","initial":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"token":"<text>"}}
    * 2 {"event":"exists","key":"w/a","value":"1","revision":"#first","token":"<text>"}
    * 2 {"event":"synced","token":"$synced"}
    > {"jsonrpc":"2.0","id":3,"method":"cancel","params":{"stream":2}}
    < {"jsonrpc":"2.0","id":3,"result":{}}

    > {"jsonrpc":"2.0","id":4,"method":"watch","params":{"key":"w/a","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"result":{"token":"<text>"}}
    > {"jsonrpc":"2.0","id":5,"method":"watch","params":{"from":"w/a","to":"w/b","keys_only":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{"token":"<text>"}}
    > {"jsonrpc":"2.0","id":6,"method":"put","params":{"key":"w/a","value":"2","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":6,"result":{"revision":"#second"}}
    * 4 {"event":"put","key":"w/a","value":"2","revision":"#second","token":"<text>"}
    * 5 {"event":"put","key":"w/a","value":"<absent>"}

    > {"jsonrpc":"2.0","id":7,"method":"watch","params":{"prefix":"w/","after":"$synced","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":7,"result":{"token":"<text>"}}
    > {"jsonrpc":"2.0","id":8,"method":"delete","params":{"key":"w/a","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":8,"result":{"revision":"#deleted"}}
    > {"jsonrpc":"2.0","id":9,"method":"put","params":{"key":"w/a","value":"3","ttl":"1ms","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":9,"result":{"revision":"#third"}}
    * 7 {"event":"put","revision":"#second"}
    * 7 {"event":"delete","key":"w/a","revision":"#deleted","token":"<text>"}
    * 7 {"event":"put","revision":"#third"}
    * 7 {"event":"expired","key":"w/a","revision":"<decimal>","token":"<text>"}
  `);
});

test("frames manage topics", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"create_topic","params":
        {"topic":"jobs","partitions":2,"queue":true,"ordered":true,"groups":["workers"],"when_full":"refuse",
        "max_messages":"100","max_bytes":"1MiB","max_age":"1h","max_attempts":"3",
        "dedup_window":"5m","backoff":"1s..1m","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{}}
    > {"jsonrpc":"2.0","id":2,"method":"describe_topic","params":{"topic":"jobs","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":
        {"name":"jobs","queue":true,"ordered":true,"when_full":"refuse","messages":"0","delayed":"0",
        "max_messages":"100","max_bytes":"1048576","max_age_ms":3600000,"max_attempts":3,
        "dedup_window_ms":300000,"min_backoff_ms":1000,"max_backoff_ms":60000,
        "partitions":[{},{"first":"0","next":"0","messages":"0","bytes":"0","dropped":"0",
        "delayed":"0","delayed_bytes":"0","oldest_time_ms":null}],
        "groups":[{"name":"workers","waiting":"0","pending":"0","dead":"0"}]}}
    > {"jsonrpc":"2.0","id":3,"method":"publish","params":{"topic":"jobs","value":"later","delay":"1h","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"result":{"delayed":true}}

    > {"jsonrpc":"2.0","id":4,"method":"subscribe","params":{"topic":"jobs","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"result":{"position":"<text>"}}
    > {"jsonrpc":"2.0","id":5,"method":"delete_topic","params":{"topic":"jobs","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{}}
    * 4 {"event":"failed","error":{"code":-32000,"message":"<text>","data":{"kind":"<text>"}}}
    > {"jsonrpc":"2.0","id":6,"method":"describe_topic","params":{"topic":"jobs","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":6,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"NotFound","outcome":"NotApplied"}}}
  `);
});

test("frames publish and subscribe", async () => {
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"create_topic","params":
        {"topic":"news","max_messages":"2","when_full":"drop-oldest","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{}}
    > {"jsonrpc":"2.0","id":2,"method":"publish","params":
        {"topic":"news","key":"ada","value":"a","id":"one","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"partition":0,"offset":"0","duplicate":false,"delayed":false}}
    > {"jsonrpc":"2.0","id":3,"method":"publish","params":
        {"topic":"news","key":"ada","value":"a","id":"one","resend":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":3,"result":{"offset":"0","duplicate":true}}
    > {"jsonrpc":"2.0","id":4,"method":"publish","params":{"topic":"news","key":"ada","value":"b","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"result":{"offset":"1"}}
    > {"jsonrpc":"2.0","id":5,"method":"publish","params":
        {"topic":"news","key64":"/wA=","value64":"/wE=","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{"offset":"2"}}
    > {"jsonrpc":"2.0","id":6,"method":"history","params":
        {"topic":"news","partition":0,"before":"2","limit":1,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":6,"result":
        {"messages":[{"partition":0,"offset":"1","key":"ada","value":"b","time_ms":"<number>"}]}}

    > {"jsonrpc":"2.0","id":7,"method":"subscribe","params":{"topic":"news","from":"offset:0","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":7,"result":{"position":"<text>"}}
    * 7 {"event":"dropped","partition":0,"count":"1","position":"<text>"}
    * 7 {"event":"message","partition":0,"offset":"1","key":"ada","value":"b","time_ms":"<number>","position":"$b"}
    > {"jsonrpc":"2.0","id":8,"method":"subscribe","params":{"topic":"news","from":"$b","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":8,"result":{"position":"<text>"}}
    * 8 {"event":"message","offset":"2","key64":"/wA=","value64":"/wE="}

    > {"jsonrpc":"2.0","id":9,"method":"subscribe","params":{"topic":"news","from":"start","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":9,"result":{"position":"<text>"}}
    * 9 {"event":"dropped","count":"1"}
    * 9 {"event":"message","offset":"1"}
    > {"jsonrpc":"2.0","id":10,"method":"subscribe","params":{"topic":"news","from":"last:1","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":10,"result":{"position":"<text>"}}
    * 10 {"event":"message","offset":"2"}
    > {"jsonrpc":"2.0","id":11,"method":"subscribe","params":{"topic":"news","from":"now","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":11,"result":{"position":"<text>"}}
    > {"jsonrpc":"2.0","id":12,"method":"publish","params":{"topic":"news","value":"d","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":12,"result":{"offset":"3"}}
    * 11 {"event":"message","offset":"3"}
  `);
});

test("frames issue, use and revoke a ticket", async () => {
  const backend = await openBackend();
  const rights = '{"user":"ada","subscribe":["room.*"],"publish":["room.7"],"read":["p/"],"write":["p/ada/"]}';
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"create_topic","params":{"topic":"room.7","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{}}
    > {"jsonrpc":"2.0","id":2,"method":"put","params":
        {"key":"tickets/a8ae6e6ee929abea3afcfc5258c8ccd6f85273e0d4626d26c7279f3250f77c8e",
        "value":${JSON.stringify(rights)},"ttl":"1h","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"result":{"revision":"<decimal>"}}
  `);

  const ada = await open();
  await ada.play(`
    > {"jsonrpc":"2.0","id":3,"method":"hello","params":
        {"ticket":"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}}
    < {"jsonrpc":"2.0","id":3,"result":
        {"user":"ada","limits":{"request_bytes":"<number>","open_calls":"<number>","streams":"<number>"}}}
    > {"jsonrpc":"2.0","id":4,"method":"publish","params":{"topic":"room.7","value":"hello","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":4,"result":{"offset":"0"}}
    > {"jsonrpc":"2.0","id":5,"method":"history","params":{"topic":"room.7","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":5,"result":{"messages":[{"key":"ada","value":"hello"}]}}
    > {"jsonrpc":"2.0","id":6,"method":"put","params":{"key":"p/ada/name","value":"Ada","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":6,"result":{"revision":"<decimal>"}}
    > {"jsonrpc":"2.0","id":7,"method":"get","params":{"key":"p/bob/name","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":7,"result":null}
    > {"jsonrpc":"2.0","id":8,"method":"delete","params":{"key":"p/bob/name","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":8,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"Denied","outcome":"NotApplied"}}}
  `);

  await backend.play(`
    > {"jsonrpc":"2.0","id":9,"method":"delete","params":
        {"key":"tickets/a8ae6e6ee929abea3afcfc5258c8ccd6f85273e0d4626d26c7279f3250f77c8e","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":9,"result":{"revision":"<decimal>"}}
  `);
  assert.equal(await ada.closed, 1008);
});

test("mistakes get their documented codes", async () => {
  const backend = await openBackend();
  await backend.play(`
    > no JSON
    < {"jsonrpc":"2.0","id":null,"error":{"code":-32700}}
    > {"jsonrpc":"2.0","id":0}
    < {"jsonrpc":"2.0","error":{"code":-32600}}
    > {"jsonrpc":"2.0","id":1,"method":"no_such_method","params":{"key":"a","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"error":{"code":-32601,"message":"<text>",
        "data":{"kind":"Invalid","outcome":"NotApplied"}}}
    > {"jsonrpc":"2.0","id":2,"method":"get","params":{"key":"a","no_such_parameter":true,"timeout":"60s"}}
    < {"jsonrpc":"2.0","id":2,"error":{"code":-32602,"message":"<text>",
        "data":{"kind":"Invalid","outcome":"NotApplied"}}}
  `);
  backend.socket.send(Uint8Array.of(0));
  assert.equal(await backend.closed, 1003);

  const stranger = await open();
  stranger.socket.send(" ".repeat(5_000));
  assert.equal(await stranger.closed, 1009);
});

test("an overloaded server names a pause, and closes with the documented code", async (context) => {
  const server = await startSocketServer(playground, "--user-sockets", "1");
  context.after(() => server.stop());
  const backend = await openBackend();
  await backend.play(`
    > {"jsonrpc":"2.0","id":1,"method":"put","params":
        {"key":"tickets/a8ae6e6ee929abea3afcfc5258c8ccd6f85273e0d4626d26c7279f3250f77c8e",
        "value":${JSON.stringify('{"user":"ada"}')},"ttl":"1h","timeout":"60s"}}
    < {"jsonrpc":"2.0","id":1,"result":{"revision":"<decimal>"}}
  `);

  const hello = `> {"jsonrpc":"2.0","id":2,"method":"hello","params":{"ticket":"${"0123456789abcdef".repeat(4)}"}}`;
  const first = await open(server.url);
  await first.play(`${hello}
    < {"jsonrpc":"2.0","id":2,"result":{"user":"ada"}}
  `);
  const second = await open(server.url);
  await second.play(`${hello}
    < {"jsonrpc":"2.0","id":2,"error":{"code":-32000,"message":"<text>",
        "data":{"kind":"Overloaded","outcome":"NotApplied","retry_after_ms":"<number>"}}}
  `);
  assert.equal(await second.closed, 1013);
});

test("a server sends heartbeats, and asks its sockets to leave", async (context) => {
  const server = await startSocketServer(playground);
  context.after(() => server.stop());
  const backend = await openBackend(server.url);
  await Promise.all([server.stop("SIGTERM"), backend.play('< {"jsonrpc":"2.0","method":"leave"}')]);
  assert.equal(await backend.closed, 1012);

  await idle.play('< {"jsonrpc":"2.0","method":"beat"}');
});
