// The messages that a server sends in the protocol kv.v1.

import type { ErrorKind } from "./errors.js";

export interface Frame {
  id?: number | null;
  result?: unknown;
  error?: Failure;
  method?: string;
  params?: { stream: number; events: Event[] };
}

export interface Hello {
  user: string;
  limits: { request_bytes: number; open_calls: number; streams: number };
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

/** The place from which a stream resumes: a position in a topic, or the token of a watch. */
export interface Place {
  position?: string;
  token?: string;
}

export type Event = Place &
  (
    | ({ event: "message"; position: string } & Message)
    | { event: "dropped"; position: string; partition: number; count: string }
    | ({ event: "put" | "exists" | "delete" | "expired" } & Entry)
    | { event: "synced" | "history_lost" | "progress" }
    | { event: "trouble" | "failed"; error: Failure }
  );
