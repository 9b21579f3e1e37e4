// A way to a real socket server, which a test can delay, stall and cut.

import { EventEmitter } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocket } from "ws";

export function faultyLink(delayMs: number) {
  let latest: FaultySocket | undefined;

  class FaultySocket {
    readyState = 0;
    stalledUntil = 0;
    readonly real: WebSocket;
    readonly #events = new EventEmitter();
    #traffic = Promise.resolve();

    constructor(url: string, protocol: string) {
      this.real = new WebSocket(url, protocol);
      latest = this;

      for (const name of ["open", "message", "error", "close"] as const) {
        this.real.addEventListener(name, (event) =>
          this.#carry(() => {
            if (name !== "message") this.readyState = name === "open" ? 1 : 3;
            this.#events.emit(name, event);
          }),
        );
      }
    }

    addEventListener(name: string, listener: (event: unknown) => void): void {
      this.#events.on(name, listener);
    }

    send(text: string): void {
      this.#carry(() => this.real.send(text, () => {}));
    }

    /** Requests that are stuck in the link still arrive, as they do over TCP. */
    close(): void {
      this.readyState = 3;
      this.#carry(() => this.real.close());
    }

    #carry(deliver: () => void): void {
      const due = Math.max(Date.now() + delayMs, this.stalledUntil);
      this.#traffic = this.#traffic.then(async () => {
        if (due > Date.now()) await sleep(due - Date.now());
        deliver();
      });
    }
  }

  return {
    WebSocket: FaultySocket,
    cut: () => latest?.real.terminate(),
    /** Holds up the latest socket in both directions. A new socket works. */
    stall(ms: number): void {
      if (latest) latest.stalledUntil = Date.now() + ms;
    },
  };
}
