// Writes that are under way when the client leaves a connection.

import assert from "node:assert/strict";
import { OutcomeUnknown } from "kv-client";
import { later, PUBLISHED, scripted } from "./script.js";

for (const timeout of [10_000, 60_000]) {
  scripted(`a write of ${timeout} ms outlasts a stall, while a publish moves on`, async (script, kv) => {
    const stalled = await script.acceptChains();
    const increment = later(kv.increment("a", 1, { timeout }));
    const publish = later(kv.topic("room").publish("1"));
    await script.pass(7_000);

    const next = await script.acceptChains();
    stalled.take("increment").answer({ value: "1" });
    stalled.take("publish").refuse("Full");
    next.take("publish").answer(PUBLISHED);
    assert.equal(await increment, 1n);
    await publish;

    await script.pass(250);
    assert.equal(stalled.readyState, 3);
  });
}

scripted("no write overtakes a stranded one, which is repeated after a refusal", async (script, kv) => {
  const stalled = await script.accept();
  for (const value of "12") later(kv.put("a", value, { timeout: 60_000 }));
  await script.pass(7_000);
  const next = await script.accept();
  await script.pass(20_000);
  assert.equal(next.requests.length, 0);

  stalled.take("put").refuse("Overloaded");
  await script.pass(250);
  assert.equal(next.take("put").params.value, "1");
});

scripted("a stranded write does not give way if its own socket wakes first", async (script, kv) => {
  const stalled = await script.accept();
  const first = later(kv.put("a", "1"));
  later(kv.put("a", "2"));
  await script.pass(7_000);
  stalled.say({ method: "beat" });

  const next = await script.accept();
  stalled.take("put").answer({ revision: "1" });
  assert.equal(await first, 1n);
  assert.equal(next.take("put").params.value, "2");
});

for (const end of ["a break", "nonsense", "its timeout", "an abort", "the client's end"]) {
  scripted(`a stranded write is unknown after ${end}, and its socket closes`, async (script, kv) => {
    const socket = await script.accept();
    const controller = new AbortController();
    const put = later(kv.put("a", "1", { signal: controller.signal }));
    script.window.dispatchEvent(new Event("offline"));
    assert.equal(socket.readyState, 1);

    if (end === "a break") socket.break();
    if (end === "nonsense") socket.emit("message", { data: "<html>" });
    if (end === "its timeout") await script.pass(10_000);
    if (end === "an abort") controller.abort();
    if (end === "the client's end") kv.close();
    else await script.pass(250);

    assert.equal(socket.readyState, 3);
    await assert.rejects(put, OutcomeUnknown);
  });
}
