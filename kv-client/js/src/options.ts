// Argument and option types of the public API.

import type { Bytes } from "./bytes.js";
import type { KvError } from "./errors.js";

/** A duration, given as a number of milliseconds or as a string such as `"30s"` or `"1h"`. */
export type Duration = number | string;
export type Consistency = "linearizable" | "stale" | `bounded=${string}`;

export interface Status {
  /** The state of the connection. Only `closed` is final. */
  state: "connecting" | "connected" | "disconnected" | "closed";
  url: string;
  /** The error that caused the current state. While `connected`, a temporary error that delays a stream or scan. */
  cause?: KvError;
}

export interface ConnectOptions {
  /**
   * The ticket to authenticate with, or a function that fetches a ticket for each connection. If the function throws,
   * the client retries later, unless the error is a `KvError` of kind `Denied`, which closes the client.
   */
  ticket: string | ((signal: AbortSignal) => string | Promise<string>);
  /** The default timeout for calls, in milliseconds. Defaults to 10,000, and can be at most 60,000. */
  timeout?: number;
  onStatus?: (status: Status) => void;
  /** Receives a log line for each connection or stream failure. Defaults to `console.warn`. */
  logger?: (line: string) => void;
  /** The WebSocket class to use instead of the global one, such as the class from the `ws` package. */
  WebSocket?: new (
    url: string,
    protocol: string,
  ) => { send(text: string): void; close(): void };
}

export interface CallOptions {
  /** The call's timeout in milliseconds, at most 60,000. It includes waiting for a connection and all retries. */
  timeout?: number;
  signal?: AbortSignal;
}

export interface CallbackOptions {
  /** Called with the error that ends the subscription or watch. By default, the error goes to the client's `logger`. */
  onError?: (error: KvError) => void;
}

export interface GetOptions extends CallOptions {
  consistency?: Consistency;
  /** Whether to return the key's remaining time to live in the entry's `ttlMs`. */
  withTtl?: boolean;
}

export interface WriteOptions extends CallOptions {
  /**
   * Makes the write fail with `Conflict` unless the key has this revision. `0n` requires that the key does not exist.
   * Passing an explicit `undefined` throws.
   */
  ifRevision?: bigint;
}

export interface TtlOptions extends CallOptions {
  /** The time to live, after which the key or ticket expires. */
  ttl?: Duration;
}

export interface PutOptions extends WriteOptions, TtlOptions {
  /**
   * Whether to keep the key's existing time to live, which a put otherwise removes. The put then fails with `Conflict`
   * if the key does not exist.
   */
  keepTtl?: boolean;
}

/** Limits on the result of an increment. An explicit `undefined` throws, so that a mistake does not remove a limit. */
export interface Bounds {
  /** The lowest value that a decrement may produce. A positive `by` ignores it. */
  atLeast?: bigint | number;
  /** The highest value that an increment may produce. A negative `by` ignores it. */
  atMost?: bigint | number;
}

export interface IncrementOptions extends TtlOptions, Bounds {}

export interface RangeOptions extends CallOptions {
  /** Selects keys with this prefix. An explicit `undefined` throws, so that a mistake does not select every key. */
  prefix?: Bytes;
  from?: Bytes;
  /** The exclusive end of the key range. */
  to?: Bytes;
  keysOnly?: boolean;
}

export interface ScanOptions extends RangeOptions {
  /** Resumes the scan after this key. */
  after?: Bytes;
  /** Maximum number of entries that the whole scan returns. */
  limit?: number;
  /** Maximum number of entries to fetch per request. Defaults to 100, and can be at most 1,000. */
  pageSize?: number;
  reverse?: boolean;
  consistency?: Consistency;
}

export interface WatchOptions extends RangeOptions {
  /** A single key to watch instead of a range. */
  key?: Bytes;
  /** Whether the watch starts with an `exists` event for each existing key, followed by a `synced` event. */
  initial?: boolean;
  /** The `position` of an earlier watch stream, from which this watch resumes. */
  after?: string;
  /**
   * Whether a watch that has fallen behind the nodes' in-memory history receives the latest change of each changed key,
   * instead of `history_lost` and all keys. By default, a watch can catch up on one day.
   */
  catchUp?: boolean;
}

export interface Transaction {
  /** Preconditions: nothing is written unless each key has the given revision. `0n` means the key must not exist. */
  require?: readonly { key: Bytes; revision: bigint }[];
  get?: readonly { key: Bytes }[];
  put?: readonly { key: Bytes; value: Bytes; ttl?: Duration; keepTtl?: boolean }[];
  delete?: readonly { key: Bytes }[];
  /** Counters to add to. A `ttl` only applies if the increment creates its counter. */
  increment?: readonly ({ key: Bytes; by: bigint | number; ttl?: Duration } & Bounds)[];
  /** Messages to publish. All must go to the same partition of the same topic. */
  publish?: readonly { topic: string; value: Bytes; key?: Bytes }[];
}

/** The permissions that a ticket grants. An omitted field grants nothing. */
export interface Rights {
  /** The name of the ticket holder. It becomes the key of the messages that the holder publishes. */
  user: string;
  /** Topics that the holder may subscribe to. A trailing `*` matches any suffix, here and in `publish`. */
  subscribe?: readonly string[];
  publish?: readonly string[];
  /**
   * Key prefixes that the holder may read. Here and in `write`, each must end in a separator, as in `profile/7/`.
   * `write` does not imply `read`.
   */
  read?: readonly string[];
  write?: readonly string[];
  /** The prefixes in `read` and `write` that deliberately end in a letter or digit. */
  unterminated?: readonly string[];
  /** Individual keys that the holder may read. */
  readKeys?: readonly string[];
  writeKeys?: readonly string[];
  /** Whether the ticket grants every permission. The server rejects such tickets from browsers. */
  all?: boolean;
}

/** Options for creating a topic. Limits apply per partition, and `"none"` disables a limit. */
export interface TopicOptions extends CallOptions {
  partitions?: number;
  maxMessages?: bigint | number | "none";
  /** Maximum total size of a partition's messages, as a number of bytes or a string such as `"64MiB"`. */
  maxBytes?: bigint | number | string;
  maxAge?: Duration;
  whenFull?: "refuse" | "drop-oldest";
  /**
   * How long the topic keeps deduplication ids. If this is less than two minutes, a publish that is interrupted by a
   * lost connection has an unknown outcome.
   */
  dedupWindow?: Duration;
  queue?: boolean;
  ordered?: boolean;
  groups?: readonly string[];
  maxAttempts?: number | "none";
  /** The initial and maximum delay before a message is redelivered to a consumer, such as `"1s..1m"`. */
  backoff?: string;
}

export interface PublishOptions extends CallOptions {
  /** The deduplication id, random by default. Set your own to be able to retry a publish after `OutcomeUnknown`. */
  id?: string;
  /**
   * The message key, which selects the partition. Defaults to the ticket's user. Setting a key requires the `all`
   * permission.
   */
  key?: Bytes;
  /** How long to delay the message's delivery. Requires the `all` permission. */
  delay?: Duration;
  /**
   * Whether to publish to a random partition, unless the topic is ordered. Requires the `all` permission, and can't be
   * combined with `id` or `key`.
   */
  spread?: boolean;
}

export interface SubscribeOptions extends CallOptions {
  /** Where to start: `"now"` (the default), `"start"`, `"last:50"`, `"offset:7"`, `"ago:15m"`, or a saved position. */
  from?: string;
}

export interface HistoryOptions extends CallOptions {
  partition?: number;
  /** Restricts the result to messages with an offset less than this one. */
  before?: bigint;
  /** Maximum number of messages to return. Defaults to 50, and can be at most 128. */
  limit?: number;
}
