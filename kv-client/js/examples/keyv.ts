// A store for Keyv 5: `new Keyv({ store: new KvStore(kv) })`. The ticket must read and write the prefix.

import { EventEmitter } from "node:events";
import type { Client } from "kv-client";

export class KvStore extends EventEmitter {
  /** Keyv offers `iterator()` only for the dialects that it knows. */
  readonly opts = { dialect: "etcd" };
  /** Keyv sets this. */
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

  /** No namespace's folder lies within another's, so `clear` spares the others. */
  get #folder(): string {
    return `${this.#prefix}${encodeURIComponent(this.namespace ?? "")}/`;
  }
}
