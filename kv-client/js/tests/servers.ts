import { spawn } from "node:child_process";
import { once } from "node:events";
import process from "node:process";
import { createInterface } from "node:readline";
import type { Playground } from "../examples/playground.js";

process.env.KV_PROGRAMS ??= "../../target/debug";

/** Starts a socket server in a process of its own, which a test can kill or drain. */
export async function startSocketServer(playground: Playground, ...more: string[]) {
  const options = [
    "--endpoints",
    playground.url,
    "--listen",
    "127.0.0.1:0",
    "--drain",
    "100ms",
    "--log-level",
    "error",
  ];
  const child = spawn(`${process.env.KV_PROGRAMS}/kv-server`, ["sockets", ...options, ...more], {
    stdio: ["ignore", "pipe", "inherit"],
  });
  const exited = once(child, "exit");
  process.once("exit", () => child.kill("SIGKILL"));

  async function stop(signal: NodeJS.Signals = "SIGKILL"): Promise<void> {
    child.kill(signal);
    await exited;
  }

  for await (const line of createInterface({ input: child.stdout })) {
    const url = line.match(/ws:\/\/\S+/)?.[0];
    if (url) return { url: new URL(url), stop };
  }
  throw new Error("the socket server did not start");
}
