// A client whose sockets and clocks the test controls. The runtimes have no mock timers in common.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers";
import { type Client, type ConnectOptions, connect, type Status, type Stream, type TopicEvent } from "kv-client";

export const PUBLISHED = { partition: 0, offset: "0", duplicate: false, delayed: false };

interface Request {
  id: number;
  method: string;
  params: Record<string, unknown>;
}

/** Lets all promises run. */
export function settle(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}

/** Marks a promise whose failure the test checks later. */
export function later<T>(promise: Promise<T>): Promise<T> {
  promise.catch(() => {});
  return promise;
}

export function nthTicket(number: number): string {
  return String(number).padStart(64, "0");
}

export function failure(kind: string, data = {}) {
  return { message: `the server says ${kind}`, data: { kind, outcome: "NotApplied", ...data } };
}

export function message(offset: number, value = `m${offset}`) {
  return { event: "message", partition: 0, offset: String(offset), value, position: `p${offset + 1}` };
}

/** The texts of the next messages. */
export async function read(stream: Stream<TopicEvent>, count: number): Promise<string[]> {
  const texts = [];
  while (texts.length < count) texts.push((await stream.next()).value.text());
  return texts;
}

export class Socket {
  readyState = 0;
  /** The requests that the test has not taken yet. */
  readonly requests: Request[] = [];
  readonly #listeners = new Map<string, (event: object) => void>();

  constructor(readonly url: string) {}

  addEventListener(name: string, listener: (event: object) => void): void {
    this.#listeners.set(name, listener);
  }

  send(text: string): void {
    this.requests.push(JSON.parse(text));
  }

  close(): void {
    this.readyState = 3;
  }

  emit(name: string, event = {}): void {
    this.#listeners.get(name)?.(event);
  }

  say(frame: object): void {
    this.emit("message", { data: JSON.stringify(frame) });
  }

  break(code = 1006): void {
    this.close();
    this.emit("close", { code, reason: "" });
  }

  /** Opens the socket, and takes its hello. */
  open() {
    this.readyState = 1;
    this.emit("open");
    return this.take("hello");
  }

  /** The oldest request, which must have this method. */
  take(method: string) {
    const request = this.requests.shift();
    assert.equal(request?.method, method);
    const { id, params } = request as Request;
    return {
      id,
      params,
      answer: (result: unknown) => this.say({ id, result }),
      refuse: (kind: string, data = {}) => this.say({ id, error: failure(kind, data) }),
      events: (...events: object[]) => this.say({ method: "events", params: { stream: id, events } }),
    };
  }
}

class Script {
  readonly kv: Client;
  readonly sockets: Socket[] = [];
  readonly statuses: Status[] = [];
  readonly log: string[] = [];
  readonly timers = new Set<{ at: number; act: () => void }>();
  now = 0;
  /** The time that only the wall clock has counted. */
  slept = 0;
  tickets = 0;
  ticket: Exclude<ConnectOptions["ticket"], string> = () => nthTicket(++this.tickets);

  constructor(readonly window: EventTarget) {
    const { sockets } = this;
    this.kv = connect(["ws://a.invalid", "ws://b.invalid"], {
      ticket: (signal) => this.ticket(signal),
      onStatus: (status) => this.statuses.push(status),
      logger: (line) => this.log.push(line),
      WebSocket: class extends Socket {
        constructor(url: string) {
          super(url);
          sockets.push(this);
        }
      },
    });
  }

  /** Lets time pass, and runs the timers that become due. */
  async pass(ms: number): Promise<void> {
    const end = this.now + ms;
    for (;;) {
      await settle();
      const [next] = [...this.timers].sort((one, other) => one.at - other.at);
      if (!next || next.at > end) break;

      this.timers.delete(next);
      this.now = Math.max(this.now, next.at);
      next.act();
    }
    this.now = end;
  }

  /** Waits for the client's next socket, which must come within the longest pause. */
  async attempt(): Promise<Socket> {
    const began = this.now;
    await settle();
    while (this.sockets.at(-1)?.readyState !== 0) {
      assert.ok(this.now - began < 10_000, "the client does not reconnect");
      await this.pass(250);
    }
    return this.sockets.at(-1) as Socket;
  }

  async accept(limits = {}, user = "ada"): Promise<Socket> {
    const socket = await this.attempt();
    const defaults = { request_bytes: 65_536, open_calls: 64, streams: 64, batch_messages: 1 };
    socket.open().answer({ user, chains: true, limits: { ...defaults, ...limits } });
    await settle();
    return socket;
  }

  /** Connects to a server that runs chains of writes. */
  acceptChains(limits = {}): Promise<Socket> {
    return this.accept({ batch_messages: 32, ...limits });
  }

  /** Connects, and opens a subscription at the position `p0`. */
  async subscribe(options = {}, limits = {}) {
    const socket = await this.accept(limits);
    const opening = this.kv.topic("room").subscribe(options);
    const call = socket.take("subscribe");
    call.answer({ position: "p0" });
    return { socket, call, stream: await opening };
  }
}

/** A test in scripted time. It also checks that the closed client leaves no timer and no socket. */
export function scripted(name: string, body: (script: Script, kv: Client) => Promise<void>): void {
  test(name, async () => {
    const real = { setTimeout, clearTimeout, addEventListener: globalThis.addEventListener };
    const wall = Date.now;
    const monotonic = performance.now;
    const window = new EventTarget();
    globalThis.addEventListener = window.addEventListener.bind(window);
    const script = new Script(window);

    Date.now = () => script.now + script.slept;
    performance.now = () => script.now;
    Object.assign(globalThis, {
      setTimeout(act: () => void, ms: number) {
        const timer = { at: script.now + Math.ceil(ms), act };
        script.timers.add(timer);
        return timer;
      },
      clearTimeout: script.timers.delete.bind(script.timers),
    });

    try {
      await body(script, script.kv);
    } finally {
      script.kv.close();
      Object.assign(globalThis, real);
      Date.now = wall;
      performance.now = monotonic;
    }
    assert.equal(script.timers.size, 0);
    assert.ok(script.sockets.every((socket) => socket.readyState === 3));
  });
}
