import { type Bytes, randomHex } from "./bytes.js";
import type { Calls } from "./calls.js";
import type { CallOptions, HistoryOptions, PublishOptions, SubscribeOptions, TopicOptions } from "./options.js";
import {
  bytes,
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
import { openStream, type Stream } from "./stream.js";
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

  /** Stores a message once, even if the connection breaks. A client's publishes to a topic keep their order. */
  async publish(value: Bytes, options: PublishOptions = {}): Promise<Published> {
    const params = {
      id: randomHex(16),
      ...encode({ value }, { value: bytes }),
      ...this.#params(options, { id: text, key: bytes, delay: duration }),
    };
    return readPublished(await this.#calls.run("publish", params, options));
  }

  /** Once this resolves, no later message is missed. `timeout` bounds only the opening, and has no default. */
  async subscribe(options: SubscribeOptions = {}): Promise<Stream<TopicEvent>> {
    const params = this.#params(options, { from: text });
    const resume = (from: string) => ({ from });
    return openStream(this.#calls, { method: "subscribe", params, resume, read: readTopicEvent }, options);
  }

  /** The newest messages below `before`, oldest first. Only an empty list means that there are no more. */
  async history(options: HistoryOptions = {}): Promise<Message[]> {
    const params = this.#params(options, { partition: count, before: integer, limit: count });
    const { messages } = await this.#calls.run<{ messages: wire.Message[] }>("history", params, options);
    return messages.map((message) => new Message(message));
  }

  /** Fails with `Conflict` if the topic exists. Needs the right `all`. */
  async create(options: TopicOptions = {}): Promise<void> {
    await this.#calls.run("create_topic", this.#params(options, TOPIC_OPTIONS), options);
  }

  /** Needs the right `all`. */
  async describe(options: CallOptions = {}): Promise<TopicDescription> {
    return readDescription(await this.#calls.run("describe_topic", this.#params(options), options)) as TopicDescription;
  }

  /** Deletes the topic with its messages. Needs the right `all`. */
  async delete(options: CallOptions = {}): Promise<void> {
    await this.#calls.run("delete_topic", this.#params(options), options);
  }

  #params(options: CallOptions, rules?: Rules): Params {
    return { topic: this.name, ...encodeOptions(options, rules) };
  }
}
