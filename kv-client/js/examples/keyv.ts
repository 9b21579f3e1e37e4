// A storage adapter for Keyv 5: `new Keyv({ store: new KvStore(kv) })`. The client's ticket needs read and write
// permission for the prefix.

import { EventEmitter } from "node:events";
import type { Client } from "kv-client";

export class KvStore extends EventEmitter {
  /** Names a dialect that Keyv recognizes, because Keyv provides `iterator()` only for those. */
  readonly opts = { dialect: "etcd" };
  /** The namespace of the stored keys, set by Keyv. */
  namespace?: string;
  readonly #kv: Client;
  readonly #prefix: string;

  constructor(kv: Client, prefix = "keyv/") {
    super();
    this.#kv = kv;
    this.#prefix = prefix;
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    const entry = await this.#kv.get(this.#folder + key);
    return entry?.json<Value>();
  }

  async set(key: string, value: unknown, ttl?: number): Promise<void> {
    await this.#kv.put(this.#folder + key, JSON.stringify(value), { ttl: ttl || undefined });
  }

  async delete(key: string): Promise<boolean> {
    return (await this.#kv.delete(this.#folder + key)) !== 0n;
  }

  async clear(): Promise<void> {
    for await (const { key } of this.#kv.scan({ prefix: this.#folder, keysOnly: true })) await this.#kv.delete(key);
  }

  async *iterator<Value>(): AsyncGenerator<[string, Awaited<Value>], void> {
    const prefix = this.#folder;
    for await (const entry of this.#kv.scan({ prefix })) yield [entry.key.slice(prefix.length), entry.json()];
  }

  /** The namespace's key prefix. These prefixes never overlap, so `clear` does not affect other namespaces. */
  get #folder(): string {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/`;
  }
}
