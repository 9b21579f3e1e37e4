// Runs a playground cluster with a socket server in a child process, for the chat example and the tests.

import { spawn } from "node:child_process";
import { once } from "node:events";
import process from "node:process";
import { createInterface } from "node:readline";

export interface Playground {
  /** The URL of the cluster's nodes. */
  url: string;
  /** The URL of the socket server. */
  sockets: string;
  /** A ticket with the `all` permission. */
  ticket: string;
  /** Runs a command at the playground's prompt. */
  run(command: string): Promise<{ status: number; output: string }>;
  stop(): Promise<void>;
}

/**
 * Starts a playground, which exits when this process does. Uses the kv-server binary in the directory `KV_PROGRAMS` if
 * that variable is set, and otherwise builds it with cargo.
 */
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
