import { type Bytes, randomHex } from "./bytes.js";
import type { Calls } from "./calls.js";
import type {
  CallbackOptions,
  CallOptions,
  HistoryOptions,
  PublishOptions,
  SubscribeOptions,
  TopicOptions,
} from "./options.js";
import {
  bytes,
  check,
  count,
  duration,
  encode,
  encodeOptions,
  flag,
  integer,
  listOf,
  type Params,
  quantity,
  type Rules,
  text,
} from "./params.js";
import {
  Message,
  type Published,
  readDescription,
  readPublished,
  readTopicEvent,
  type TopicDescription,
  type TopicEvent,
} from "./results.js";
import { type Source, type Stream, startStream } from "./stream.js";
import type * as wire from "./wire.js";

const TOPIC_OPTIONS = {
  partitions: count,
  maxMessages: quantity,
  maxBytes: quantity,
  maxAge: duration,
  whenFull: text,
  dedupWindow: duration,
  queue: flag,
  ordered: flag,
  groups: listOf(text),
  maxAttempts: quantity,
  backoff: text,
};

/** A topic's name, with its calls. The topic need not exist. */
export class Topic {
  readonly name: string;
  readonly #calls: Calls;

  constructor(calls: Calls, name: string) {
    this.name = text(name, "a topic's name");
    this.#calls = calls;
  }

  /** Keeps Vue from wrapping this object in a proxy, which could not read its private fields. */
  get [Symbol.toStringTag](): string {
    return "Topic";
  }

  /**
   * Stores a message once, even if the connection breaks. A client's publishes to a topic keep their order, unless
   * `key` or `spread` sends them to different partitions.
   *
   * Waiting messages without an `id` travel as a batch. A batch that is larger than the topic's limits can be stored
   * twice if somebody raises those limits while it is resent. An `id` rules that out.
   */
  async publish(value: Bytes, options: PublishOptions = {}): Promise<Published> {
    const params = {
      id: randomHex(16),
      ...encode({ value }, { value: bytes }),
      ...this.#params(options, { id: text, key: bytes, delay: duration, spread: flag }),
    };
    // Only one partition knows an id, so a message that the application may repeat must not go to a random one.
    const hasId = options.id !== undefined;
    check(!options.spread || !(hasId || options.key?.length), "spread", "given without an id or a key");

    const manner = { keepsId: hasId || options.delay !== undefined, spreads: options.spread };
    return readPublished(await this.#calls.run("publish", params, options, manner));
  }

  /** Calls `onEvent` for each event, and returns at once. The returned function unsubscribes. */
  subscribe(onEvent: (event: TopicEvent) => unknown, options?: SubscribeOptions & CallbackOptions): () => void;
  /** Once this resolves, no later message is missed. `timeout` bounds only the opening, and has no default. */
  subscribe(options?: SubscribeOptions): Promise<Stream<TopicEvent>>;
  subscribe(first: SubscribeOptions | ((event: TopicEvent) => unknown) = {}, second = {}) {
    const sourceOf = (options: SubscribeOptions, rules?: Rules): Source<TopicEvent> => {
      const params = this.#params(options, { from: text, ...rules });
      return { method: "subscribe", params, resume: (from) => ({ from }), read: readTopicEvent };
    };
    return startStream(this.#calls, sourceOf, first, second);
  }

  /** The newest messages below `before`, oldest first. Only an empty list means that there are no more. */
  async history(options: HistoryOptions = {}): Promise<Message[]> {
    const rules = { partition: count, before: integer, limit: count };
    const { messages } = await this.#run<{ messages: wire.Message[] }>("history", options, rules);
    return messages.map((message) => new Message(message));
  }

  /** Fails with `Conflict` if the topic exists. Needs the right `all`. */
  async create(options: TopicOptions = {}): Promise<void> {
    await this.#run("create_topic", options, TOPIC_OPTIONS);
  }

  /** Needs the right `all`. */
  async describe(options: CallOptions = {}): Promise<TopicDescription> {
    return readDescription(await this.#run("describe_topic", options)) as TopicDescription;
  }

  /** Deletes the topic with its messages. Needs the right `all`. */
  async delete(options: CallOptions = {}): Promise<void> {
    await this.#run("delete_topic", options);
  }

  #run<Result>(method: string, options: CallOptions, rules?: Rules): Promise<Result> {
    return this.#calls.run(method, this.#params(options, rules), options);
  }

  #params(options: CallOptions, rules?: Rules): Params {
    return { topic: this.name, ...encodeOptions(options, rules) };
  }
}
