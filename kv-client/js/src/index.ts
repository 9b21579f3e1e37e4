export type { Bytes } from "./bytes.js";
export { type Client, connect } from "./client.js";
export { type ErrorKind, KvError, OutcomeUnknown } from "./errors.js";
export type * from "./options.js";
export type { Committed, Entry, Message, Published, TopicDescription, TopicEvent, WatchEvent } from "./results.js";
export type { Stream } from "./stream.js";
export type { Topic } from "./topic.js";
