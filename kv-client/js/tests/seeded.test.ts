// Draws concurrent writes with conditions, expiry, aborts, stalls and cuts, runs them on a real cluster, and judges
// their results. A seed repeats the calls and the faults, but not their timing.
//
// KV_SEEDS=100..200 chooses other seeds. KV_PROGRAMS may be the folder of an older release.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import process from "node:process";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { type CallOptions, type Client, connect, KvError } from "kv-client";
import { startPlayground } from "../examples/playground.js";
import { faultyLink } from "./faulty-link.js";
import { addend, type Change, judge, MOST_WRITES, putValue, type Write } from "./judge.js";
import { startSocketServer } from "./servers.js";

const [FIRST_SEED = 0, END_SEED = FIRST_SEED + 1] = (process.env.KV_SEEDS ?? "0..24").split("..").map(Number);
const SEEDS_AT_ONCE = 24;
const MOST_EMPTY_RUNS = 2;
const PATIENT_MS = 60_000;
/** The client leaves a connection that stalls so long while a call with this timeout waits. */
const LONG_STALL_MS = 3_000;
const HASTY_MS = 4_000;

const playground = await startPlayground("--shards", "2", "--log-level", "error");
// Pages exceed this rate, so that the server refuses some writes among others.
const server = await startSocketServer(playground, "--user-calls-per-second", "8");
const observer = connect(playground.sockets, { ticket: playground.ticket, timeout: PATIENT_MS });
after(async () => {
  observer.close();
  await server.stop();
  await playground.stop();
});

interface Key {
  name: string;
  writes: Write[];
  changes: Change[];
  /** The latest revision that a call has returned. */
  known: bigint;
}

class Run {
  readonly #seed: number;
  readonly #isPage: boolean;
  /** Connections are cut, and a page's tickets expire. Otherwise no patient write may fail. */
  readonly #hasBreaks: boolean;
  readonly #keys: [Key, Key];
  readonly #needlessFailures: string[] = [];
  #draws = 0;

  constructor(seed: number) {
    const key = (name: string) => ({ name: `${seed}/${name}`, writes: [], changes: [], known: 0n });
    this.#seed = seed;
    this.#isPage = seed % 2 === 1;
    this.#hasBreaks = seed % 4 >= 2;
    this.#keys = [key("a"), key("b")];
  }

  /** Returns whether any write to the first key took effect. */
  async check(): Promise<boolean> {
    const watch = await observer.watch({ prefix: `${this.#seed}/` });
    await this.#play();

    for (const { name } of this.#keys) await observer.put(name, "end");
    const open = new Map(this.#keys.map((key) => [key.name, key]));
    for await (const event of watch) {
      assert.ok(event.type === "put" || event.type === "delete" || event.type === "expired");
      const text = event.type === "put" ? event.text() : "0";
      if (text === "end") open.delete(event.key);
      else open.get(event.key)?.changes.push({ type: event.type, revision: event.revision, value: BigInt(text) });
      if (open.size === 0) break;
    }

    const hasWritten = this.#keys[0].changes.length > 0;
    try {
      assert.equal(this.#needlessFailures[0], undefined, `a patient write failed: ${this.#needlessFailures[0]}`);
      for (const { writes, changes } of this.#keys) judge(writes, changes);
      // One cut can end all writes, if they have waited for a connection that it hits during the hello.
      assert.ok(hasWritten || this.#hasBreaks, "nothing was written");
    } catch (error) {
      assert.fail(`KV_SEEDS=${this.#seed}: ${error}\n${inspect(this.#keys, { depth: 3, breakLength: 120 })}`);
    }
    return hasWritten;
  }

  async #play(): Promise<void> {
    const link = faultyLink(this.#pick(0, 5, 25));
    const rights = { user: `user ${this.#seed}`, read: [`${this.#seed}/`], write: [`${this.#seed}/`] };
    const tickets: string[] = [];
    const issue = async () => {
      const ticket = await observer.createTicket(rights, { ttl: "1h" });
      tickets.push(ticket);
      return ticket;
    };
    const ticket = this.#isPage ? issue : playground.ticket;
    const kv = connect(server.url, { ticket, WebSocket: link.WebSocket, timeout: PATIENT_MS, logger() {} });
    await kv.ready();

    const calls: Promise<unknown>[] = [];
    if (this.#isPage && this.#hasBreaks) calls.push(observer.renewTicket(tickets.at(-1) ?? "", this.#pick(200, 1_500)));
    for (let number = 0; number < MOST_WRITES; number++) {
      if (this.#oneIn(5)) await sleep(this.#pick(1, 30, 300));
      if (this.#oneIn(15) && this.#hasBreaks) link.cut();
      if (this.#oneIn(20)) {
        link.stall(this.#pick(200, LONG_STALL_MS));
        kv.get(this.#keys[0].name, { timeout: HASTY_MS }).catch(() => {});
      }
      calls.push(this.#write(kv, number));
    }
    await Promise.all(calls).finally(() => kv.close());
  }

  /** Draws a write, and records it with its outcome. */
  async #write(kv: Client, number: number): Promise<void> {
    const isTransaction = this.#oneIn(6) && !this.#isPage;
    const key = this.#keys[this.#oneIn(4) ? 1 : 0];
    const method = isTransaction ? "put" : this.#pick("put", "put", "increment", "increment", "delete", "renew");
    const hasCondition = this.#oneIn(4) && method !== "increment" && !isTransaction;
    const condition = hasCondition ? { ifRevision: this.#pick(0n, key.known, key.known) } : {};

    const options: CallOptions = {};
    if (this.#oneIn(8)) options.timeout = this.#pick(50, 500, HASTY_MS);
    if (this.#oneIn(8)) options.signal = AbortSignal.timeout(this.#pick(0, 30, 300));

    const records = (isTransaction ? this.#keys : [key]).map(({ writes }) => {
      const write: Write = { number, method, ...condition, outcome: "Ok" };
      writes.push(write);
      return write;
    });

    const value = String(putValue(number));
    const ttl = this.#pick(undefined, undefined, 1, 100);
    const calls = {
      put: () => kv.put(key.name, value, { ...options, ...condition, ttl }),
      increment: () => kv.increment(key.name, addend(number), { ...options, ttl }),
      delete: () => kv.delete(key.name, { ...options, ...condition }),
      renew: () => kv.renew(key.name, ttl ?? "none", { ...options, ...condition }),
    };
    const put = this.#keys.map(({ name }) => ({ key: name, value, ttl }));

    try {
      const results = isTransaction ? (await kv.transact({ put }, options)).revisions : [await calls[method]()];
      for (const [index, write] of records.entries()) write.result = results[index];
      if (method === "put" && !isTransaction) key.known = results[0] as bigint;
    } catch (error) {
      const failure = readFailure(error, options.signal);
      for (const write of records) Object.assign(write, failure);

      const isInvalid = method === "renew" && condition.ifRevision === 0n;
      const isExcused =
        failure.outcome === "Conflict" || isInvalid || this.#hasBreaks || options.timeout || options.signal;
      if (!isExcused) this.#needlessFailures.push(`${method} ${number}: ${error}`);
    }
  }

  #below(bound: number): number {
    return (
      createHash("sha256")
        .update(`${this.#seed} ${this.#draws++}`)
        .digest()
        .readUInt32BE() % bound
    );
  }

  #oneIn(count: number): boolean {
    return this.#below(count) === 0;
  }

  #pick<const Choices extends unknown[]>(...choices: Choices): Choices[number] {
    return choices[this.#below(choices.length)];
  }
}

function readFailure(error: unknown, signal?: AbortSignal): Pick<Write, "outcome" | "result"> {
  if (error === signal?.reason) return { outcome: "NotApplied" };
  if (!(error instanceof KvError)) throw error;

  return error.kind === "Conflict" ? { outcome: "Conflict", result: error.current } : { outcome: error.outcome };
}

for (let first = FIRST_SEED; first < END_SEED; first += SEEDS_AT_ONCE) {
  const end = Math.min(first + SEEDS_AT_ONCE, END_SEED);
  test(`concurrent writes return what they would one after the other: seeds ${first}..${end}`, async () => {
    const runs = await Promise.allSettled(
      Array.from({ length: end - first }, (_, index) => new Run(first + index).check()),
    );
    const failures = runs.flatMap((run) => (run.status === "rejected" ? [run.reason] : []));
    assert.ok(failures.length === 0, failures.join("\n"));

    const empty = runs.filter((run) => run.status === "fulfilled" && !run.value);
    assert.ok(empty.length <= MOST_EMPTY_RUNS, `${empty.length} runs wrote nothing, so they have checked little`);
  });
}
