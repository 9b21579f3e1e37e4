// The manual's hook runs in React's StrictMode, and Vue holds the client and its messages, in Chromium.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { after, test } from "node:test";
import { build } from "esbuild";
import { chromium } from "playwright-core";
import { startPlayground } from "../build/examples/playground.js";
import { connect } from "../dist/index.js";

const site = createServer((_, response) => response.setHeader("content-type", "text/html").end("<main></main>"));
await once(site.listen(0, "127.0.0.1"), "listening");
const origin = `http://127.0.0.1:${site.address().port}`;
const playground = await startPlayground("--shards", "2", "--log-level", "error", "--origins", origin);
const backend = connect(playground.sockets, { ticket: playground.ticket, timeout: 60_000 });
const room = backend.topic("room");
await room.create();
await room.publish("one");
const ticket = await backend.createTicket({ user: "ada", subscribe: ["room"] }, { ttl: "1h" });

const contents = `
  import { StrictMode, useEffect, useState } from "react";
  import { createRoot } from "react-dom/client";
  import { ref } from "@vue/reactivity";
  import { connect } from "../dist/index.js";

  const kv = connect("${playground.sockets}", { ticket: "${ticket}", timeout: 60_000 });
  ${readFileSync("README.md", "utf8").match(/```jsx\n(.*?)```/s)[1]}
  const Room = () => useMessages("room").map((message) => <p key={message.position}>{message.text()}</p>);

  const root = createRoot(document.querySelector("main"));
  await kv.ready();
  root.render(<StrictMode><Room /></StrictMode>);
  Object.assign(window, { kv, ref, root });
`;
const stdin = { contents, loader: "jsx", resolveDir: "proofs" };
const bundle = await build({ stdin, bundle: true, format: "esm", jsx: "automatic", write: false });

const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--disable-quic", "--no-proxy-server"],
});
after(async () => {
  await browser.close();
  backend.close();
  site.close();
  await playground.stop();
});

const page = await browser.newPage();
const faults = [];
const openStreams = new Set();
let subscribes = 0;
page.setDefaultTimeout(90_000);
page.on("pageerror", (error) => faults.push(error));
page.on("websocket", (socket) => {
  openStreams.clear();
  socket.on("framesent", ({ payload }) => {
    const { id, method, params } = JSON.parse(payload);
    if (method === "cancel") openStreams.delete(params.stream);
    if (method !== "subscribe") return;

    openStreams.add(id);
    subscribes++;
  });
});
await page.goto(origin);
await page.addScriptTag({ content: bundle.outputFiles[0].text, type: "module" });

test("in StrictMode the hook shows each message once, and leaves no stream", async () => {
  await page.getByText("one").waitFor();
  await room.publish("two");
  await page.getByText("two").waitFor();
  assert.deepEqual(await page.locator("p").allTextContents(), ["one", "two"]);
  assert.ok(subscribes >= 2, "StrictMode has not run the effect twice");

  await page.evaluate("root.unmount(), kv.topic('room').history()");
  assert.equal(openStreams.size, 0);
  assert.deepEqual(faults, []);
});

test("a client, a topic, a stream and a message work within Vue's ref", async () => {
  const text = await page.evaluate(async () => {
    const held = (thing) => window.ref([thing]).value[0];
    const stream = await held(held(window.kv).topic("room")).subscribe({ from: "start" });
    for await (const message of held(stream)) return held(message).text();
  });
  assert.equal(text, "one");
});

// With only loopback, Chromium counts as offline from its start, and fires no such events itself.
test("the status follows the events offline and online", async () => {
  const states = await page.evaluate(() =>
    ["offline", "online"].map((name) => dispatchEvent(new Event(name)) && window.kv.status.state),
  );
  assert.deepEqual(states, ["disconnected", "connecting"]);
  await page.waitForFunction("kv.status.state === 'connected'");
});
