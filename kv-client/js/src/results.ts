// The results of the public calls, and how they are read from the wire.

import { type Bytes, fromBase64, preferText, toBase64, toBytes, toText } from "./bytes.js";
import { KvError, OutcomeUnknown } from "./errors.js";
import type * as wire from "./wire.js";

function field(pair: wire.Pair, name: "key" | "value"): Bytes | undefined {
  const base64 = pair[`${name}64`];
  return base64 === undefined ? pair[name] : preferText(fromBase64(base64));
}

/** Lends a plain result the `toJSON` of entries. The method is hidden, since `structuredClone` would refuse it. */
function withJson<const Result extends object>(result: Result): Result {
  return Object.defineProperty(result, "toJSON", { value: Pair.prototype.toJSON });
}

/** Spares a loop over `bytes` from encoding the value again and again. */
const encoded = new WeakMap<Pair, Uint8Array>();

function presentValue({ value }: Pair): Bytes {
  if (value === undefined) throw new TypeError("there is no value: the key is gone, or was read with keysOnly");
  return value;
}

/**
 * A key and its value. As in a `Response`, text has U+FFFD in place of bytes that are not UTF-8.
 *
 * All data is in plain properties, because copies lose private fields, and proxies can't read them.
 */
export class Pair {
  /** The key as text. A message's key is its sender, or empty if the message has no key. */
  readonly key: string;
  /** The exact value: a string if it is UTF-8, and bytes otherwise. It is `undefined` with `keysOnly`. */
  readonly value: Bytes | undefined;

  constructor(pair: wire.Pair) {
    const key = field(pair, "key") ?? "";
    this.key = toText(key);
    this.value = field(pair, "value");
    if (typeof key !== "string")
      Object.defineProperty(this, "keyBytes", { value: key, enumerable: true, configurable: true });
  }

  /** The exact key. */
  get keyBytes(): Uint8Array {
    return toBytes(this.key);
  }

  /** The exact value. */
  get bytes(): Uint8Array {
    const bytes = encoded.get(this) ?? toBytes(presentValue(this));
    encoded.set(this, bytes);
    return bytes;
  }

  text(): string {
    return toText(presentValue(this));
  }

  /** Parses the value. Nothing checks that it is a `T`. */
  json<T = unknown>(): T {
    return JSON.parse(this.text());
  }

  /** Spread this to extend the JSON: `JSON.stringify({ ...message })` throws, since that copy has a `bigint`. */
  toJSON(): Record<string, unknown> {
    // JSON has no `bigint` and no bytes. As on the wire, they become decimal strings, and Base64 under names with `64`.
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
  /** The time that the key has left, if it expires. A get needs `withTtl` for this. */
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
  /** The time of the publish, if it is known. */
  readonly time: Date | undefined;

  constructor(message: wire.Message) {
    super(message);
    this.partition = message.partition;
    this.offset = BigInt(message.offset);
    this.time = typeof message.time_ms === "number" ? new Date(message.time_ms) : undefined;
  }
}

/** A message, or the number of messages that were deleted before they could be read. */
export type TopicEvent =
  | (Message & { type: "message"; position: string })
  | { type: "dropped"; position: string; partition: number; count: bigint };

/** After `history_lost`, discard what you know of the range. Its keys follow as `exists`, up to `synced`. */
export type WatchEvent =
  | (Entry & { type: "put" })
  | (Entry & { type: "exists" })
  | (Pick<Entry, "key" | "keyBytes" | "revision"> & ({ type: "delete" } | { type: "expired" }))
  | { type: "synced" }
  | { type: "history_lost" };

export interface Published {
  partition: number;
  offset: bigint;
  /** An earlier attempt with the same id had stored the message. */
  duplicate: boolean;
  /** The message gets its offset only when it is due. */
  delayed: boolean;
}

export interface Committed {
  /** The revisions of the puts, the deletes and the increments, in this order. */
  revisions: bigint[];
  /** An entry for each `get`. The whole list is missing if the cluster had forgotten it when it answered a retry. */
  reads: (Entry | undefined)[] | undefined;
  published: Published | undefined;
}

/** A topic's options and contents. `null` stands for no limit. */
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
  if (event.event === "synced" || event.event === "history_lost") return { type: event.event };
}

/** Gives a topic's description names in camel case, and a `bigint` for each decimal string that is not a name. */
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
