/// <reference lib="esnext.disposable" preserve="true" />

import { type Bytes, randomHex } from "./bytes.js";
import { READY } from "./call.js";
import { Calls } from "./calls.js";
import { KvError } from "./errors.js";
import type {
  CallbackOptions,
  CallOptions,
  ConnectOptions,
  Duration,
  GetOptions,
  IncrementOptions,
  PutOptions,
  Rights,
  ScanOptions,
  Status,
  Transaction,
  TtlOptions,
  WatchOptions,
  WriteOptions,
} from "./options.js";
import {
  bytes,
  callback,
  check,
  count,
  duration,
  encode,
  encodeOptions,
  flag,
  integer,
  listOf,
  type Params,
  type Rule,
  type Rules,
  record,
  text,
  timeout,
} from "./params.js";
import { type Committed, Entry, readPublished, readWatchEvent, type WatchEvent } from "./results.js";
import { type Source, type Stream, startStream } from "./stream.js";
import { readTicket, ticketKey, ticketValue } from "./tickets.js";
import { Topic } from "./topic.js";
import type * as wire from "./wire.js";

const PAGE_SIZE = 100;

const ARGUMENTS = { key: bytes, value: bytes, by: integer, ttl: duration };
const LIFETIME = { ttl: duration, keepTtl: flag };
const BOUNDS = { atLeast: integer, atMost: integer };
const RANGE = { from: bytes, to: bytes, keysOnly: flag };
const SCAN = { ...RANGE, after: bytes, limit: count, pageSize: count, reverse: flag, consistency: text };
const REQUIREMENTS = { require: listOf(record({ key: bytes, revision: integer })) };
const OPERATIONS = {
  get: listOf(record({ key: bytes })),
  put: listOf(record({ key: bytes, value: bytes }, LIFETIME)),
  delete: listOf(record({ key: bytes })),
  increment: listOf(record({ key: bytes, by: integer }, { ttl: duration }, BOUNDS)),
  publish: listOf(record({ topic: text, value: bytes }, { key: bytes })),
};

const ticketSource: Rule = (value, name) => {
  if (typeof value === "string") readTicket(value);
  else check(typeof value === "function", name, "a string, or a function that returns one");
};
const CONNECT = record(
  { ticket: ticketSource },
  { timeout, onStatus: callback, logger: callback, WebSocket: callback },
);

/**
 * Creates a client and returns it immediately. The client connects to one of the given socket servers in the
 * background, and reconnects automatically until it is closed.
 */
export function connect(urls: string | URL | readonly (string | URL)[], options: ConnectOptions): Client {
  CONNECT(options, "the options");
  const socketClass = options.WebSocket ?? globalThis.WebSocket;
  check(socketClass, "the option WebSocket", "given on this runtime, or use Node.js 26 or newer");

  const addresses = [urls].flat().map(socketUrl);
  check(addresses.length > 0, "the addresses", "one or more");
  return new Client(new Calls(addresses, { ...options }));
}

/** Converts an address to a WebSocket URL. In a browser, the address can be a path on the page's own server. */
function socketUrl(address: string | URL): string {
  check(
    /^((ws|http)s?:\/)?\/[^#]*$/i.test(String(address)),
    "an address",
    "like wss://example.com/kv, or /kv in a page",
  );
  return new URL(address, globalThis.location?.href).href.replace(/^http/, "ws");
}

function watchSource(options: WatchOptions, rules?: Rules): Source<WatchEvent> {
  const params = encodeOptions(
    options,
    { ...RANGE, initial: flag, after: text, catchUp: flag, ...rules },
    { key: bytes, prefix: bytes },
  );
  // The watch token also records the progress of the initial listing, so `initial` is omitted on resume.
  return { method: "watch", params, resume: (after) => ({ after, initial: undefined }), read: readWatchEvent };
}

/** A client for a cluster's keys, topics and tickets. All calls share one WebSocket. */
export class Client {
  readonly #calls: Calls;

  constructor(calls: Calls) {
    this.#calls = calls;
  }

  /** Prevents Vue from wrapping the client in a reactive proxy, which could not access its private fields. */
  get [Symbol.toStringTag](): string {
    return "Client";
  }

  /** The current connection status, as last reported to `onStatus`. */
  get status(): Status {
    return this.#calls.connection.status;
  }

  /** Waits until a server has accepted the ticket. This is optional: other calls wait for the connection too. */
  async ready(options: CallOptions = {}): Promise<{ user: string }> {
    const { user } = await this.#run<wire.Hello>(READY, {}, options);
    return { user };
  }

  /** Fetches a new ticket and reconnects with it. Calls in flight finish first, and streams resume afterwards. */
  async refreshTicket(options: CallOptions = {}): Promise<{ user: string }> {
    this.#calls.throwIfEnded(options.signal);
    this.#calls.renewConnection();
    return this.ready(options);
  }

  /** Closes the client immediately. Pending calls and `for await` loops throw, so await your writes first. */
  close(): void {
    this.#calls.connection.close(new KvError("Closed", "the client is closed"));
  }

  /** Calls `close` at the end of an `await using` block. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  topic(name: string): Topic {
    return new Topic(this.#calls, name);
  }

  /** Returns the entry for a key, or `undefined` if the key does not exist. */
  async get(key: Bytes, options: GetOptions = {}): Promise<Entry | undefined> {
    const entry = await this.#run<wire.Entry | null>("get", { key }, options, { consistency: text, withTtl: flag });
    return entry ? new Entry(entry) : undefined;
  }

  /** Sets a key's value and returns its new revision. A client's writes to the same key are applied in call order. */
  put(key: Bytes, value: Bytes, options: PutOptions = {}): Promise<bigint> {
    return this.#write("put", { key, value }, options, LIFETIME);
  }

  /** Deletes a key. Returns the revision of the deletion, or `0n` if the key did not exist. */
  delete(key: Bytes, options: WriteOptions = {}): Promise<bigint> {
    return this.#write("delete", { key }, options);
  }

  /**
   * Sets a key's time to live, or removes it if `ttl` is `"none"`, and returns the key's revision. Fails with
   * `Conflict` if the key does not exist.
   */
  renew(key: Bytes, ttl: Duration, options: WriteOptions = {}): Promise<bigint> {
    return this.#write("renew", { key, ttl }, options);
  }

  /**
   * Adds `by` to a counter and returns the new value. `ttl` applies only if the call creates the counter. If the result
   * would violate `atLeast` or `atMost`, the call fails with `Conflict`, and the error's `counter` is the unchanged
   * value.
   */
  async increment(key: Bytes, by: bigint | number = 1n, options: IncrementOptions = {}): Promise<bigint> {
    const { value } = await this.#run<{ value: string }>("increment", { key, by }, options, { ttl: duration }, BOUNDS);
    return BigInt(value);
  }

  /** Iterates over entries in key order. `timeout` applies to each page, and by default there is no timeout. */
  async *scan(options: ScanOptions = {}): AsyncGenerator<Entry, void> {
    const { page_size: _, ...range } = encodeOptions(options, SCAN, { prefix: bytes });
    let left = options.limit ?? Infinity;
    let cursor: Params | undefined;

    while (left > 0) {
      const params = { ...range, ...cursor, limit: Math.min(left, options.pageSize ?? PAGE_SIZE) };
      const page = await this.#calls.run<wire.Page>("scan", params, options, { patient: true, continues: !!cursor });

      for (const entry of page.entries) {
        yield new Entry(entry);
        this.#calls.throwIfEnded(options.signal);
        cursor = { after: entry.key, after64: entry.key64 };
      }
      left = page.more ? left - page.entries.length : 0;
    }
  }

  /** Watches a key or range, calling `onEvent` for each event. Immediately returns a function that stops the watch. */
  watch(onEvent: (event: WatchEvent) => unknown, options: WatchOptions & CallbackOptions): () => void;
  /**
   * Watches a key or range and returns a stream of events. No change made after the promise resolves is missed.
   * `timeout` applies only to opening the stream, and by default there is no timeout.
   */
  watch(options: WatchOptions): Promise<Stream<WatchEvent>>;
  watch(first: WatchOptions | ((event: WatchEvent) => unknown), second?: WatchOptions) {
    return startStream(this.#calls, watchSource, first, second);
  }

  /**
   * Applies a transaction atomically. Requires the `all` permission.
   *
   * The transaction's messages are ordered after this client's earlier publishes to the same topic, but later publishes
   * may overtake them.
   */
  async transact(transaction: Transaction, options: CallOptions = {}): Promise<Committed> {
    const params = { ...encode(transaction, REQUIREMENTS, OPERATIONS, "the transaction"), ...encodeOptions(options) };
    const { revisions, reads, published } = await this.#calls.run<wire.Committed>("transact", params, options);

    const keys = params.get as wire.Pair[];
    return {
      revisions: revisions.map(BigInt),
      reads: reads?.map((read, index) => (read ? new Entry({ ...keys[index], ...read }) : undefined)),
      published: published ? readPublished(published) : undefined,
    };
  }

  /**
   * Issues a ticket with the given permissions. `ttl` is required unless the ticket grants `all`. The caller needs the
   * `all` permission.
   */
  async createTicket(rights: Rights, options: TtlOptions = {}): Promise<string> {
    const value = ticketValue(rights);
    const { ttl } = encodeOptions(options, { ttl: duration });
    check(ttl || rights.all, "ttl", 'given for a ticket, such as { ttl: "1h" }');

    const ticket = randomHex(32);
    await this.put(await ticketKey(ticket), value, options);
    return ticket;
  }

  /**
   * Sets a ticket's time to live without closing the sockets that use it. Fails with `Conflict` if the ticket no longer
   * exists.
   */
  async renewTicket(ticket: string, ttl: Duration, options: CallOptions = {}): Promise<void> {
    await this.renew(await ticketKey(ticket), ttl, options);
  }

  /** Revokes a ticket, which closes the sockets that use it. Returns whether the ticket existed. */
  async revokeTicket(ticket: string, options: CallOptions = {}): Promise<boolean> {
    return (await this.delete(await ticketKey(ticket), options)) !== 0n;
  }

  async #write(method: string, given: Params, options: WriteOptions, rules?: Rules): Promise<bigint> {
    const { revision } = await this.#run<wire.Revision>(method, given, options, rules, { ifRevision: integer });
    return BigInt(revision);
  }

  #run<Result>(
    method: string,
    given: Params,
    options: CallOptions,
    rules?: Rules,
    conditions?: Rules,
  ): Promise<Result> {
    const params = { ...encode(given, ARGUMENTS), ...encodeOptions(options, rules, conditions) };
    return this.#calls.run(method, params, options);
  }
}
