// The package `ws`, from the dependencies of the client's own tests.

import { createRequire } from "node:module";

/** @type {typeof import("ws")} */
export const { WebSocket } = createRequire(new URL("../../kv-client/js/", import.meta.url))("ws");
