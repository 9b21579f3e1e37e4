// Frameworks need streams with callbacks, and events that can be copied.

import assert from "node:assert/strict";
import { inspect } from "node:util";
import { message, scripted, settle } from "./script.js";

for (const way of ["its function", "a signal"]) {
  scripted(`a stream that ${way} ends while it opens is cancelled in silence`, async (script, kv) => {
    const socket = await script.accept();
    const controller = new AbortController();
    const stop = kv.watch(() => assert.fail(), { key: "a", signal: controller.signal });
    if (way === "a signal") controller.abort();
    else stop();

    const call = socket.take("watch");
    call.answer({ token: "t" });
    call.events({ event: "synced" });
    await settle();
    assert.equal(socket.take("cancel").params.stream, call.id);
    assert.deepEqual(script.log, []);
  });
}

scripted("a callback outlasts its own error, and gets nothing after it unsubscribes", async (script, kv) => {
  const seen: unknown[] = [];
  const stop = kv.topic("room").subscribe((event) => {
    if (event.type === "message") seen.push(event.json());
    stop();
  });
  const call = (await script.accept()).take("subscribe");
  call.answer({ position: "p0" });
  call.events(message(0, "no JSON"), message(1, "1"), message(2, "2"));

  await settle();
  assert.deepEqual(seen, [1]);
  assert.match(script.log.join(), /SyntaxError/);
});

scripted("the end of a callback's stream goes to onError, or else to the log", async (script, kv) => {
  const kinds: string[] = [];
  kv.topic("a").subscribe(() => {}, { onError: ({ kind }) => kinds.push(kind) });
  kv.topic("b").subscribe(() => {});
  const socket = await script.accept();
  socket.take("subscribe").refuse("Denied");
  socket.take("subscribe").refuse("NotFound");

  await settle();
  assert.deepEqual(kinds, ["Denied"]);
  assert.match(script.log.join(), /NotFound/);
});

scripted("events keep their data when they are printed, copied or proxied", async (script) => {
  const { call, stream } = await script.subscribe();
  call.events(message(0, "hello"), { ...message(1), key64: "/w==", value64: "/g==" }, { event: "dropped", count: "2" });
  const viaJson = (event: object) => JSON.parse(JSON.stringify(event));

  const { value: text } = await stream.next();
  assert.match(inspect(text), /hello/);
  for (const copy of [{ ...text }, structuredClone(text), viaJson(text)]) assert.equal(copy.value, "hello");
  assert.equal(new Proxy(text, {}).text(), "hello");

  const { value: binary } = await stream.next();
  assert.deepEqual(structuredClone(binary).keyBytes, Uint8Array.of(255));
  assert.deepEqual(new Proxy(binary, {}).bytes, Uint8Array.of(254));
  assert.equal(viaJson(binary).key64, "/w==");
  assert.equal(viaJson(binary).value64, "/g==");

  const { value: dropped } = await stream.next();
  assert.equal(viaJson(dropped).count, "2");
  assert.equal(structuredClone(dropped).count, 2n);
});
