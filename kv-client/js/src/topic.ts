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

/** A handle for calls on a named topic. The topic does not have to exist. */
export class Topic {
  readonly name: string;
  readonly #calls: Calls;

  constructor(calls: Calls, name: string) {
    this.name = text(name, "a topic's name");
    this.#calls = calls;
  }

  /** Prevents Vue from wrapping the topic in a reactive proxy, which could not access its private fields. */
  get [Symbol.toStringTag](): string {
    return "Topic";
  }

  /**
   * Publishes a message. The message is stored only once, even if the connection is lost. A client's publishes to a
   * topic stay in order, unless `key` or `spread` sends them to different partitions.
   */
  async publish(value: Bytes, options: PublishOptions = {}): Promise<Published> {
    const params = {
      id: randomHex(16),
      ...encode({ value }, { value: bytes }),
      ...this.#params(options, { id: text, key: bytes, delay: duration, spread: flag }),
    };
    // Deduplication is per partition, so a message that the application may retry must not go to a random partition.
    const hasId = options.id !== undefined;
    check(!options.spread || !(hasId || options.key?.length), "spread", "given without an id or a key");

    const manner = { keepsId: hasId || options.delay !== undefined, spreads: options.spread };
    return readPublished(await this.#calls.run("publish", params, options, manner));
  }

  /** Subscribes to the topic, calling `onEvent` for each event. Immediately returns a function that unsubscribes. */
  subscribe(onEvent: (event: TopicEvent) => unknown, options?: SubscribeOptions & CallbackOptions): () => void;
  /**
   * Subscribes to the topic and returns a stream of events. No message published after the promise resolves is missed.
   * `timeout` applies only to opening the stream, and by default there is no timeout.
   */
  subscribe(options?: SubscribeOptions): Promise<Stream<TopicEvent>>;
  subscribe(first: SubscribeOptions | ((event: TopicEvent) => unknown) = {}, second = {}) {
    const sourceOf = (options: SubscribeOptions, rules?: Rules): Source<TopicEvent> => {
      const params = this.#params(options, { from: text, ...rules });
      return { method: "subscribe", params, resume: (from) => ({ from }), read: readTopicEvent };
    };
    return startStream(this.#calls, sourceOf, first, second);
  }

  /**
   * Returns the newest messages with offsets below `before`, oldest first. Only an empty result means that there are no
   * more messages.
   */
  async history(options: HistoryOptions = {}): Promise<Message[]> {
    const rules = { partition: count, before: integer, limit: count };
    const { messages } = await this.#run<{ messages: wire.Message[] }>("history", options, rules);
    return messages.map((message) => new Message(message));
  }

  /** Creates the topic. Fails with `Conflict` if it already exists. Requires the `all` permission. */
  async create(options: TopicOptions = {}): Promise<void> {
    await this.#run("create_topic", options, TOPIC_OPTIONS);
  }

  /** Returns the topic's settings, partitions and consumer groups. Requires the `all` permission. */
  async describe(options: CallOptions = {}): Promise<TopicDescription> {
    return readDescription(await this.#run("describe_topic", options)) as TopicDescription;
  }

  /** Deletes the topic and its messages. Requires the `all` permission. */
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
