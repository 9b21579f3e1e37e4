// Result types of the public API, and the functions that decode them from the wire format.

import { type Bytes, fromBase64, preferText, toBase64, toBytes, toText } from "./bytes.js";
import { KvError, OutcomeUnknown } from "./errors.js";
import type * as wire from "./wire.js";

function field(pair: wire.Pair, name: "key" | "value"): Bytes | undefined {
  const base64 = pair[`${name}64`];
  return base64 === undefined ? pair[name] : preferText(fromBase64(base64));
}

/**
 * Adds `Pair`'s `toJSON` method to a plain result object. The method is non-enumerable, because `structuredClone` would
 * otherwise reject the object.
 */
function withJson<const Result extends object>(result: Result): Result {
  return Object.defineProperty(result, "toJSON", { value: Pair.prototype.toJSON });
}

/** Caches encoded values, so that reading `Pair.bytes` in a loop does not re-encode the value each time. */
const encoded = new WeakMap<Pair, Uint8Array>();

function presentValue({ value }: Pair): Bytes {
  if (value === undefined) throw new TypeError("there is no value: the key is gone, or was read with keysOnly");
  return value;
}

/**
 * A key and its value. As with a fetch `Response`, decoding to text replaces invalid UTF-8 with U+FFFD.
 *
 * All data is stored in plain properties, because copies lose private fields and proxies can't access them.
 */
export class Pair {
  /**
   * The key as text. A message's key is its sender's user name, unless the publisher chose another key. It is empty if
   * the message has no key.
   */
  readonly key: string;
  /** The exact value: a string if it is valid UTF-8, otherwise bytes. It is `undefined` if read with `keysOnly`. */
  readonly value: Bytes | undefined;

  constructor(pair: wire.Pair) {
    const key = field(pair, "key") ?? "";
    this.key = toText(key);
    this.value = field(pair, "value");
    if (typeof key !== "string")
      Object.defineProperty(this, "keyBytes", { value: key, enumerable: true, configurable: true });
  }

  /** The key's exact bytes. */
  get keyBytes(): Uint8Array {
    return toBytes(this.key);
  }

  /** The value's exact bytes. */
  get bytes(): Uint8Array {
    const bytes = encoded.get(this) ?? toBytes(presentValue(this));
    encoded.set(this, bytes);
    return bytes;
  }

  text(): string {
    return toText(presentValue(this));
  }

  /** Parses the value as JSON. The result is not checked against `T`. */
  json<T = unknown>(): T {
    return JSON.parse(this.text());
  }

  /**
   * Returns a JSON-serializable copy. To add fields, spread this copy instead of the original:
   * `JSON.stringify({ ...message })` throws, because a plain copy contains a `bigint`.
   */
  toJSON(): Record<string, unknown> {
    // JSON can't represent a `bigint` or bytes. As on the wire, a `bigint` becomes a decimal string, and bytes become
    // Base64 in a field whose name ends in `64`.
    const json: Record<string, unknown> = {};
    for (const [name, value] of Object.entries(this)) {
      if (value instanceof Uint8Array) json[`${name.replace("Bytes", "")}64`] = toBase64(value);
      else json[name] = typeof value === "bigint" ? String(value) : value;
    }
    return json;
  }
}

export class Entry extends Pair {
  readonly revision: bigint;
  /** The key's remaining time to live in milliseconds, if it has one. `get` sets this only with `withTtl`. */
  readonly ttlMs: number | undefined;

  constructor(entry: wire.Entry) {
    super(entry);
    this.revision = BigInt(entry.revision);
    this.ttlMs = entry.ttl_ms ?? undefined;
  }
}

export class Message extends Pair {
  readonly partition: number;
  readonly offset: bigint;
  /** When the message was published, if known. */
  readonly time: Date | undefined;

  constructor(message: wire.Message) {
    super(message);
    this.partition = message.partition;
    this.offset = BigInt(message.offset);
    this.time = typeof message.time_ms === "number" ? new Date(message.time_ms) : undefined;
  }
}

/** A subscription event: either a message, or a count of messages that were deleted before they could be read. */
export type TopicEvent =
  | (Message & { type: "message"; position: string })
  | { type: "dropped"; position: string; partition: number; count: bigint };

/**
 * A watch event. After `history_lost`, discard any cached state for the range: its current keys follow as `exists`
 * events, and then a `synced` event.
 *
 * A watch with `catchUp` may omit a key's earlier changes, or repeat changes, from `catching_up` until `caught_up` or
 * `history_lost`. `catching_up` is repeated after a reconnect, and another catch-up may follow `caught_up`.
 */
export type WatchEvent =
  | (Entry & { type: "put" })
  | (Entry & { type: "exists" })
  | (Pick<Entry, "key" | "keyBytes" | "revision"> & ({ type: "delete" } | { type: "expired" }))
  | { type: "synced" }
  | { type: "history_lost" }
  | { type: "catching_up" }
  | { type: "caught_up" };

export interface Published {
  partition: number;
  offset: bigint;
  /** Whether an earlier publish with the same deduplication id had already stored the message. */
  duplicate: boolean;
  /** Whether the message is delayed. A delayed message gets its final offset only when it becomes due. */
  delayed: boolean;
}

export interface Committed {
  /** The revisions of the transaction's puts, deletes and increments, in that order. */
  revisions: bigint[];
  /**
   * The result of each `get` in the transaction. The whole list is `undefined` if the response came from a retry and
   * the cluster no longer had the results.
   */
  reads: (Entry | undefined)[] | undefined;
  published: Published | undefined;
}

/** A topic's settings and message statistics. A limit of `null` means unlimited. */
export interface TopicDescription {
  name: string;
  queue: boolean;
  ordered: boolean;
  maxMessages: bigint | null;
  maxBytes: bigint | null;
  maxAgeMs: number | null;
  maxAttempts: number | null;
  whenFull: "refuse" | "drop-oldest";
  minBackoffMs: number;
  maxBackoffMs: number;
  dedupWindowMs: number;
  messages: bigint;
  delayed: bigint;
  partitions: {
    first: bigint;
    next: bigint;
    messages: bigint;
    bytes: bigint;
    dropped: bigint;
    delayed: bigint;
    delayedBytes: bigint;
    oldestTimeMs: number | null;
  }[];
  groups: { name: string; waiting: bigint; pending: bigint; dead: bigint }[];
}

export function readError({ message, data }: wire.Failure): KvError {
  const error = new (data.outcome === "NotApplied" ? KvError : OutcomeUnknown)(data.kind, message);
  const key = field(data, "key");
  if (key) error.key = toText(key);
  if (data.current) error.current = BigInt(data.current);
  if (data.value) error.counter = BigInt(data.value);
  if (data.retry_after_ms) error.retryAfterMs = data.retry_after_ms;
  return error;
}

export function readPublished(published: wire.Published): Published {
  return withJson({ ...published, offset: BigInt(published.offset) });
}

export function readTopicEvent(event: wire.Event): TopicEvent | undefined {
  if (event.event === "message")
    return Object.assign(new Message(event), { type: event.event, position: event.position });
  if (event.event === "dropped") {
    const { event: type, ...place } = event;
    return withJson({ type, ...place, count: BigInt(event.count) });
  }
}

export function readWatchEvent(event: wire.Event): WatchEvent | undefined {
  if ("revision" in event) return Object.assign(new Entry(event), { type: event.event }) as WatchEvent;

  const type = event.event;
  if (type === "synced" || type === "history_lost" || type === "catching_up" || type === "caught_up") return { type };
}

/**
 * Decodes a topic description. Converts property names to camel case, and decimal strings other than names to `bigint`.
 */
export function readDescription(value: unknown, name = ""): unknown {
  if (typeof value === "string") return name !== "name" && /^\d+$/.test(value) ? BigInt(value) : value;
  if (Array.isArray(value)) return value.map((item) => readDescription(item));
  if (typeof value !== "object" || value === null) return value;

  const description: Record<string, unknown> = {};
  for (const [property, inner] of Object.entries(value)) {
    const camelCase = property.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
    description[camelCase] = readDescription(inner, property);
  }
  return description;
}
