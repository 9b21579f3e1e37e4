// `run install` compiles and runs this outside the checkout, beside a copy of examples/playground.ts.

import assert from "node:assert/strict";
import { connect } from "kv-client";
import { startPlayground } from "./playground.js";

const playground = await startPlayground();
{
  await using kv = connect(playground.sockets, { ticket: playground.ticket });
  const room = kv.topic("room.7");
  await room.create();
  await room.publish("hello");

  for await (const event of await room.subscribe({ from: "last:50" })) {
    assert.equal(event.type, "message");
    assert.equal(event.text(), "hello");
    break;
  }
}
await playground.stop();
