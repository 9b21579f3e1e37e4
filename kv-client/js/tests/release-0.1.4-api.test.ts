// A program that uses the whole TypeScript API of release 0.1.4: each export, method, option and field.
//
// It must run, and pass the check of types. It is never changed. What a later release adds belongs into a file of its own.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import type {
  Bytes,
  CallOptions,
  Client,
  Committed,
  ConnectOptions,
  Consistency,
  Duration,
  Entry,
  ErrorKind,
  GetOptions,
  HistoryOptions,
  Message,
  Published,
  PublishOptions,
  PutOptions,
  RangeOptions,
  Rights,
  ScanOptions,
  Status,
  Stream,
  SubscribeOptions,
  Topic,
  TopicDescription,
  TopicEvent,
  TopicOptions,
  Transaction,
  TtlOptions,
  WatchEvent,
  WatchOptions,
  WriteOptions,
} from "kv-client";
import { connect, KvError, OutcomeUnknown } from "kv-client";
import { WebSocket } from "ws";
import { startPlayground } from "../examples/playground.js";
import "./servers.js";

const HOUR: Duration = 3_600_000;
const CALL: CallOptions = { timeout: 60_000, signal: new AbortController().signal };

const playground = await startPlayground("--shards", "2", "--log-level", "error");
const kv: Client = connect(playground.sockets, { ticket: playground.ticket, WebSocket, timeout: 60_000 });
after(async () => {
  kv.close();
  await playground.stop();
});

/** Compares values, and lets the compiler check the type of the first. */
function same<T>(actual: T, expected: T): void {
  assert.deepEqual(actual, expected);
}

/** The same for objects, to which a later release may add fields. */
function has<T extends object>(actual: T | undefined, expected: Partial<T>): void {
  for (const name in expected) assert.deepEqual(actual?.[name], expected[name], name);
}

async function next<Event>(stream: Stream<Event>): Promise<Event> {
  const result = await stream.next();
  assert.ok(!result.done);
  return result.value;
}

async function failure(call: Promise<unknown>): Promise<KvError> {
  const error = await call.catch((thrown: unknown) => thrown);
  assert.ok(error instanceof KvError);
  return error;
}

test("a program of 0.1.4 writes and reads keys", async () => {
  const first: bigint = await kv.put("key", "[]", { ...CALL, ifRevision: 0n, ttl: "1h" } satisfies PutOptions);
  const second = await kv.put("key", "[7]", { ifRevision: first, keepTtl: true });

  const options: GetOptions = { ...CALL, consistency: "linearizable", withTtl: true };
  const entry: Entry | undefined = await kv.get("key", options);
  assert.ok(entry);
  has<Entry>(entry, { key: "key", revision: second });
  same<string>(entry.text(), "[7]");
  same<number[]>(entry.json<number[]>(), [7]);
  assert.ok(entry.ttlMs satisfies number | undefined);

  await kv.renew("key", HOUR, { ...CALL, ifRevision: second } satisfies WriteOptions);
  const renewed: bigint = await kv.renew("key", "none");
  await kv.delete("key", { ...CALL, ifRevision: renewed });
  same<bigint>(await kv.delete("key"), 0n);

  for (const consistency of ["stale", "bounded=10s"] satisfies Consistency[]) {
    same(await kv.get("absent", { consistency }), undefined);
  }
});

test("a program of 0.1.4 stores bytes and counters", async () => {
  const bytes = Uint8Array.of(255, 0) satisfies Bytes;
  await kv.put(bytes, bytes);
  has<Entry>(await kv.get(bytes), { keyBytes: bytes, bytes });

  same<bigint>(await kv.increment("counter", 40n, { ...CALL, ttl: HOUR } satisfies TtlOptions), 40n);
  same<bigint>(await kv.increment("counter", -2), 38n);
  same<bigint>(await kv.increment("counter"), 39n);
});

test("a program of 0.1.4 scans", async () => {
  for (const letter of "abcd") await kv.put(`scan/${letter}`, letter);
  async function letters(options?: ScanOptions): Promise<string> {
    const entries: AsyncGenerator<Entry, void> = kv.scan(options);
    let found = "";
    for await (const entry of entries) found += entry.key.at(-1);
    return found;
  }

  const range: RangeOptions = { ...CALL, from: "scan/b", to: "scan/d", keysOnly: true };
  same(await letters(range), "bc");
  same(await letters({ prefix: "scan/", after: "scan/a", pageSize: 2, consistency: "linearizable" }), "bcd");
  same(await letters({ prefix: "scan/", reverse: true, limit: 2 }), "dc");
  assert.match(await letters(), /abcd/);
});

test("a program of 0.1.4 runs a transaction", async () => {
  await kv.topic("orders").create();
  await kv.put("price", "7");
  const order: Transaction = {
    require: [{ key: "order", revision: 0n }],
    get: [{ key: "price" }],
    put: [
      { key: "order", value: "lamp", ttl: "1h" },
      { key: "visit", value: "over", keepTtl: true },
    ],
    delete: [{ key: "basket" }],
    increment: [
      { key: "sold", by: 1 },
      { key: "stock", by: -1n },
    ],
    publish: [{ topic: "orders", value: "lamp", key: "ada" }],
  };

  const { revisions, reads, published }: Committed = await kv.transact(order, CALL);
  same(revisions.length, 5);
  same(reads?.[0]?.text(), "7");
  has<Published>(published, { offset: 0n });
  has<KvError>(await failure(kv.transact(order)), { kind: "Conflict", key: "order", current: revisions[0] });
});

test("a program of 0.1.4 watches", async () => {
  function describe(event: WatchEvent): string {
    switch (event.type) {
      case "put":
      case "exists":
        return `${event.type} ${(event satisfies Entry).text()}`;
      case "delete":
      case "expired":
        assert.ok(event.revision satisfies bigint);
        assert.ok(event.keyBytes satisfies Uint8Array);
        return `${event.type} ${event.key}`;
      case "synced":
      case "history_lost":
        return event.type;
    }
  }

  await kv.put("watch/a", "1");
  const listing: Stream<WatchEvent> = await kv.watch({
    ...CALL,
    prefix: "watch/",
    initial: true,
  } satisfies WatchOptions);
  for (const expected of ["exists 1", "synced"]) same(describe(await next(listing)), expected);
  listing.close();

  const resumed = await kv.watch({ prefix: "watch/", after: listing.position });
  const others = [
    await kv.watch({ key: "watch/a" }),
    await kv.watch({ from: "watch/a", to: "watch/b", keysOnly: true }),
  ];
  await kv.delete("watch/a");
  await kv.put("watch/a", "2", { ttl: 1 });
  for (const expected of ["delete watch/a", "put 2", "expired watch/a"]) same(describe(await next(resumed)), expected);
  for (const other of others) same(describe(await next(other)), "delete watch/a");
});

test("a program of 0.1.4 manages topics", async () => {
  const jobs: Topic = kv.topic("jobs");
  same<string>(jobs.name, "jobs");
  const limits: TopicOptions = {
    maxMessages: 100n,
    maxBytes: "1MiB",
    maxAge: "1h",
    maxAttempts: 3,
    whenFull: "refuse",
  };
  await jobs.create({
    ...CALL,
    ...limits,
    partitions: 2,
    dedupWindow: HOUR,
    queue: true,
    ordered: true,
    groups: ["workers"],
    backoff: "1s..1m",
  });

  const description: TopicDescription = await jobs.describe(CALL);
  has(description, { name: "jobs", queue: true, ordered: true, whenFull: "refuse", messages: 0n, delayed: 0n });
  has(description, { maxMessages: 100n, maxBytes: 1_048_576n, maxAgeMs: 3_600_000, maxAttempts: 3 });
  has(description, { minBackoffMs: 1_000, maxBackoffMs: 60_000, dedupWindowMs: 3_600_000 });
  has(description.partitions[1], { first: 0n, next: 0n, messages: 0n, bytes: 0n, dropped: 0n });
  has(description.partitions[1], { delayed: 0n, delayedBytes: 0n, oldestTimeMs: null });
  has(description.groups[0], { name: "workers", waiting: 0n, pending: 0n, dead: 0n });

  await jobs.delete(CALL);
  await jobs.create({ maxMessages: "none", maxBytes: "none", maxAge: "none", maxAttempts: "none" });
  has(await jobs.describe(), { maxMessages: null, maxBytes: null, maxAgeMs: null, maxAttempts: null });
});

test("a program of 0.1.4 publishes and subscribes", async () => {
  const news = kv.topic("news");
  await news.create({ maxMessages: 2, maxBytes: 1_048_576, whenFull: "drop-oldest" });
  const live: Stream<TopicEvent> = await news.subscribe();
  const start: string = live.position;
  live.close();

  const options: PublishOptions = { ...CALL, id: "second", key: "a" };
  has<Published>(await news.publish("0"), { partition: 0, offset: 0n, duplicate: false, delayed: false });
  await news.publish("1", options);
  has<Published>(await news.publish("1", options), { offset: 1n, duplicate: true });
  await news.publish(new TextEncoder().encode("2"));

  const [old]: Message[] = await news.history({ ...CALL, partition: 0, before: 2n, limit: 1 } satisfies HistoryOptions);
  has<Message>(old, { partition: 0, offset: 1n, key: "a", keyBytes: Uint8Array.of(97), bytes: Uint8Array.of(49) });
  same(old?.json<number>(), 1);
  assert.ok(old?.time instanceof Date);

  const late = await news.subscribe({ ...CALL, from: start } satisfies SubscribeOptions);
  has<TopicEvent>(await next(late), { type: "dropped", partition: 0, count: 1n, position: late.position });

  for (const [from, text] of [
    ["start", "1"],
    ["ago:1h", "1"],
    ["last:1", "2"],
    ["offset:2", "2"],
  ]) {
    for await (const event of await news.subscribe({ from })) {
      if (event.type !== "message") continue;
      assert.ok(event.position satisfies string);
      same(event.text(), text);
      break;
    }
  }
  has<Published>(await news.publish("later", { delay: "1h" }), { delayed: true });
});

test("a program of 0.1.4 issues tickets, and follows its connection", async (context) => {
  const rights: Rights = { user: "ada", subscribe: ["room.*"], publish: ["room.7"], read: ["a/"], write: ["a/"] };
  const ticket: string = await kv.createTicket(rights, { ...CALL, ttl: "1h" });
  await kv.renewTicket(ticket, HOUR, CALL);

  const states: Status["state"][] = [];
  const options: ConnectOptions = {
    ticket: async (signal: AbortSignal) => {
      signal.throwIfAborted();
      return ticket;
    },
    timeout: 60_000,
    onStatus: (status: Status) => states.push(status.state),
    logger: (line: string) => context.diagnostic(line),
    WebSocket,
  };
  const url = new URL(playground.sockets);
  const ada = connect([url, playground.sockets], options);
  context.after(() => ada.close());
  same<string>((await ada.ready(CALL)).user, "ada");
  has<Status>(ada.status, { state: "connected", url: url.href, cause: undefined });
  assert.ok(states.includes("connected"));

  await ada.put("a/name", "Ada");
  same((await failure(ada.get("b/name"))).kind, "Denied");
  ada.close();
  same(ada.status.state, "closed");
  same((await failure(ada.ready())).kind, "Closed");

  const backend = await kv.createTicket({ user: "backend", all: true });
  same<boolean>(await kv.revokeTicket(backend, CALL), true);
  same<boolean>(await kv.revokeTicket(backend), false);
});

test("a program of 0.1.4 names each state, and makes each error", () => {
  ["connecting", "connected", "disconnected", "closed"] satisfies Status["state"][];
  const kinds: ErrorKind[] = [
    "Aborted",
    "Closed",
    "Conflict",
    "Corrupt",
    "Denied",
    "DiskFull",
    "Full",
    "HistoryLost",
    "Internal",
    "Invalid",
    "NotFound",
    "Overloaded",
    "SessionExpired",
    "Timeout",
    "Unavailable",
    "Unsupported",
    "WrongCluster",
  ];

  for (const kind of kinds) {
    const error = new KvError(kind, "why", { cause: 7 });
    has<KvError>(error, { name: "KvError", kind, message: "why", cause: 7, outcome: "NotApplied" });
    same<number | undefined>(error.retryAfterMs, undefined);
    has<KvError>(new OutcomeUnknown(kind, "why"), { name: "OutcomeUnknown", kind, outcome: "Unknown" });
  }
});
