// A storage adapter for Keyv 6: `new Keyv({ store: new KvStore(kv) })`. The client's ticket needs read and write
// permission for the prefix.
//
// Keyv leaves namespaces to an adapter only if it also has `has`, `hasMany`, `setMany` and `deleteMany`. Without them,
// `clear` on a Keyv that has no namespace would delete the keys of all namespaces.

import type { Client } from "kv-client";

export class KvStore {
  /** The namespace of the stored keys, set by Keyv. */
  namespace?: string;
  readonly #kv: Client;
  readonly #prefix: string;

  constructor(kv: Client, prefix = "keyv/") {
    this.#kv = kv;
    this.#prefix = prefix;
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    const entry = await this.#kv.get(this.#folder + key);
    return entry?.json<Value>();
  }

  async has(key: string): Promise<boolean> {
    return (await this.#kv.get(this.#folder + key)) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return Promise.all(keys.map((key) => this.has(key)));
  }

  async set(key: string, value: unknown, ttl?: number): Promise<void> {
    await this.#kv.put(this.#folder + key, JSON.stringify(value), { ttl: ttl || undefined });
  }

  async setMany(entries: { key: string; value: unknown; ttl?: number }[]): Promise<void> {
    await Promise.all(entries.map(({ key, value, ttl }) => this.set(key, value, ttl)));
  }

  async delete(key: string): Promise<boolean> {
    return (await this.#kv.delete(this.#folder + key)) !== 0n;
  }

  async deleteMany(keys: string[]): Promise<boolean[]> {
    return Promise.all(keys.map((key) => this.delete(key)));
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
