// The arguments of the public calls.

import type { Bytes } from "./bytes.js";
import type { KvError } from "./errors.js";

/** Milliseconds, or a text such as `"30s"` or `"1h"`. */
export type Duration = number | string;
export type Consistency = "linearizable" | "stale" | `bounded=${string}`;

export interface Status {
  /** Only `closed` is final. */
  state: "connecting" | "connected" | "disconnected" | "closed";
  url: string;
  /** The reason for this state. With `connected`, a temporary error that delays a stream or a scan. */
  cause?: KvError;
}

export interface ConnectOptions {
  /**
   * A ticket, or a function that fetches one for each connection. If the function throws, the client tries again
   * later, unless the error is a `KvError` of the kind `Denied`.
   */
  ticket: string | ((signal: AbortSignal) => string | Promise<string>);
  /** The default timeout of calls in milliseconds: 10,000 unless given, and at most 60,000. */
  timeout?: number;
  onStatus?: (status: Status) => void;
  /** Gets a line for each failure of the connection or a stream. The default is `console.warn`. */
  logger?: (line: string) => void;
  /** Replaces the global class. On Node.js 20, pass that of the package `ws`. */
  WebSocket?: new (
    url: string,
    protocol: string,
  ) => { send(text: string): void; close(): void };
}

export interface CallOptions {
  /** Milliseconds, at most 60,000. They include the wait for a connection, and all retries. */
  timeout?: number;
  signal?: AbortSignal;
}

export interface CallbackOptions {
  /** Gets the error that ends a subscription or a watch. Without this, the client's `logger` gets a line. */
  onError?: (error: KvError) => void;
}

export interface GetOptions extends CallOptions {
  consistency?: Consistency;
  /** Fills in the entry's `ttlMs`. */
  withTtl?: boolean;
}

export interface WriteOptions extends CallOptions {
  /** Fails with `Conflict` unless the key has this revision. `0n` stands for an absent key, and `undefined` throws. */
  ifRevision?: bigint;
}

export interface TtlOptions extends CallOptions {
  /** The time to live. */
  ttl?: Duration;
}

export interface PutOptions extends WriteOptions, TtlOptions {
  /** Keeps the key's time to live, which a put otherwise removes. */
  keepTtl?: boolean;
}

export interface RangeOptions extends CallOptions {
  /** `undefined` throws, so that a slip does not select every key. */
  prefix?: Bytes;
  from?: Bytes;
  /** The range ends before this key. */
  to?: Bytes;
  keysOnly?: boolean;
}

export interface ScanOptions extends RangeOptions {
  /** Continues behind this key. */
  after?: Bytes;
  /** The most entries of the whole scan. */
  limit?: number;
  /** The most entries that one call fetches: 100 unless given, and at most 1,000. */
  pageSize?: number;
  reverse?: boolean;
  consistency?: Consistency;
}

export interface WatchOptions extends RangeOptions {
  /** Follows this key instead of a range. */
  key?: Bytes;
  /** Begins with an event `exists` for each key, and then `synced`. */
  initial?: boolean;
  /** The `position` of an earlier watch. */
  after?: string;
}

export interface Transaction {
  /** Nothing is written unless these keys have these revisions. `0n` stands for an absent key. */
  require?: readonly { key: Bytes; revision: bigint }[];
  get?: readonly { key: Bytes }[];
  put?: readonly { key: Bytes; value: Bytes; ttl?: Duration; keepTtl?: boolean }[];
  delete?: readonly { key: Bytes }[];
  increment?: readonly { key: Bytes; by: bigint | number }[];
  /** Messages for one partition of one topic. */
  publish?: readonly { topic: string; value: Bytes; key?: Bytes }[];
}

/** The rights of a ticket. An absent right allows nothing. */
export interface Rights {
  /** The holder's name, which becomes the key of the holder's messages. */
  user: string;
  /** Names of topics. A final `*` matches any rest. */
  subscribe?: readonly string[];
  publish?: readonly string[];
  /** Prefixes of keys: `profile/7` also covers `profile/71`. `write` does not include `read`. */
  read?: readonly string[];
  write?: readonly string[];
  /** Single keys. Socket servers of release 0.1.4 refuse a ticket that has any. */
  readKeys?: readonly string[];
  writeKeys?: readonly string[];
  /** Allows everything, and is refused in browsers. */
  all?: boolean;
}

/** Limits apply to each partition, and `"none"` lifts a limit. */
export interface TopicOptions extends CallOptions {
  partitions?: number;
  maxMessages?: bigint | number | "none";
  /** A number of bytes, or a text such as `"64MiB"`. */
  maxBytes?: bigint | number | string;
  maxAge?: Duration;
  whenFull?: "refuse" | "drop-oldest";
  /** Below two minutes, a publish whose connection breaks has an unknown outcome. */
  dedupWindow?: Duration;
  queue?: boolean;
  ordered?: boolean;
  groups?: readonly string[];
  maxAttempts?: number | "none";
  /** The first and the longest pause before a consumer's retry, such as `"1s..1m"`. */
  backoff?: string;
}

export interface PublishOptions extends CallOptions {
  /** The deduplication id, random unless given. With your own, you can repeat a publish after `OutcomeUnknown`. */
  id?: string;
  /** Replaces the ticket's user as the message's key, and chooses the partition. Needs the right `all`. */
  key?: Bytes;
  /** Needs the right `all`. */
  delay?: Duration;
  /** Chooses a random partition, unless the topic is ordered. Needs the right `all`, and excludes `id` and `key`. */
  spread?: boolean;
}

export interface SubscribeOptions extends CallOptions {
  /** `"now"` unless given; or `"start"`, `"last:50"`, `"offset:7"`, `"ago:15m"`, or a position. */
  from?: string;
}

export interface HistoryOptions extends CallOptions {
  partition?: number;
  /** Returns only messages below this offset. */
  before?: bigint;
  /** 50 unless given, and at most 128. */
  limit?: number;
}
