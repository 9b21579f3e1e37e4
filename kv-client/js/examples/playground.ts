// Runs a cluster with a socket server as a child process, for the chat and the tests.

import { spawn } from "node:child_process";
import { once } from "node:events";
import process from "node:process";
import { createInterface } from "node:readline";
import type { ConnectOptions } from "kv-client";

/** Node.js 20 has no WebSocket of its own. */
export const WebSocket: ConnectOptions["WebSocket"] = globalThis.WebSocket ?? (await import("ws")).WebSocket;

export interface Playground {
  /** The address of the nodes. */
  url: string;
  /** The address of the socket server. */
  sockets: string;
  /** A ticket with the right `all`. */
  ticket: string;
  /** Runs a command of the playground's prompt. */
  run(command: string): Promise<{ status: number; output: string }>;
  stop(): Promise<void>;
}

/** Takes kv-server from the folder KV_PROGRAMS, or else lets cargo build it. It ends with this process. */
export async function startPlayground(...options: string[]): Promise<Playground> {
  const program = process.env.KV_PROGRAMS ? `${process.env.KV_PROGRAMS}/kv-server` : "cargo";
  const child = spawn(program, ["playground", "--json", "--sockets", ...options], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  const exited = once(child, "exit");
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();

  async function answer() {
    const line = await lines.next();
    if (line.done) throw new Error(`the playground has ended with status ${(await exited)[0]}`);
    return JSON.parse(line.value);
  }

  return {
    ...(await answer()),
    run(command) {
      child.stdin.write(`${command}\n`);
      return answer();
    },
    async stop() {
      child.stdin.end();
      await exited;
    },
  };
}
