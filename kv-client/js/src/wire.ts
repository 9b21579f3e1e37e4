// Types of the messages that the server sends in the kv.v1 protocol.

import type { ErrorKind } from "./errors.js";

export interface Answer {
  result?: unknown;
  error?: Failure;
}

export interface Frame extends Answer {
  id?: number | null;
  method?: string;
  /** The parameters of a notification: `stream` and `events` for `events`, or `next` for a heartbeat. */
  params?: { stream: number; events?: Event[]; next?: "long" | "close" };
}

/** The server's handshake response. */
export interface Hello {
  user: string;
  /** `batch_messages` limits both the messages in a batch and the writes in a chain. */
  limits: { request_bytes: number; open_calls: number; streams: number; batch_messages: number };
}

export interface Batch {
  answers: (Answer | null)[];
}

export interface Pair {
  key?: string;
  key64?: string;
  value?: string;
  value64?: string;
}

export interface Failure {
  message: string;
  data: Pair & { kind: ErrorKind; outcome: string; retry_after_ms?: number; current?: string };
}

export interface Revision {
  revision: string;
}

export interface Entry extends Pair, Revision {
  ttl_ms?: number | null;
}

export interface Page {
  entries: Entry[];
  more: boolean;
}

export interface Message extends Pair {
  partition: number;
  offset: string;
  time_ms?: number;
}

export interface Published {
  partition: number;
  offset: string;
  duplicate: boolean;
  delayed: boolean;
}

export interface Committed {
  revisions: string[];
  reads: (Entry | null)[] | null;
  published: Published | null;
}

/** The point from which a stream resumes: a topic position or a watch token. */
export interface Place {
  position?: string;
  token?: string;
}

export type Event = Place &
  (
    | ({ event: "message"; position: string } & Message)
    | { event: "dropped"; position: string; partition: number; count: string }
    | ({ event: "put" | "exists" | "delete" | "expired" } & Entry)
    | { event: "synced" | "history_lost" | "catching_up" | "caught_up" | "progress" }
    | { event: "trouble" | "failed"; error: Failure }
  );
