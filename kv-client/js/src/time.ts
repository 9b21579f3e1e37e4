// The client's clocks and timing constants. The constants are kept together because they depend on each other: a probe,
// a backoff and a reconnect must all fit within a call's timeout.

// Calls

export const DEFAULT_TIMEOUT_MS = 10_000;
/**
 * The fraction of a call's remaining time that is subtracted from the timeout sent to the server, so that a definite
 * rejection arrives before the client times out.
 */
export const MARGIN = 0.1;
export const LONGEST_TIMEOUT_MS = 60_000;
/** Queued increments count as a backlog once the first has waited this long and they don't fit in one write chain. */
export const BACKLOG_MS = 1_000;

// Dead and stalled links

/**
 * Time after a call's timeout until its response counts as overdue and the client reconnects. It is added again for
 * each connection that the call has lost, in case the network is just slow.
 */
export const GRACE_MS = 5_000;
/**
 * Bounds on the probe interval. A pending request probes the connection after a quarter of its remaining time, clamped
 * to these bounds, and allows the same time for the probe's response.
 */
export const LEAST_PROBE_MS = 1_000;
export const MOST_PROBE_MS = 2_500;
/** Assumed send rate of a slow link. It extends a probe's deadline, since the probe queues behind pending requests. */
export const CHARACTERS_PER_MS = 16;
/** Interval between checks of whether the writes in flight on a previous socket are still worth waiting for. */
export const REVIEW_MS = 250;
/** Time without any message after which the client reconnects. The server sends a heartbeat every 15 s. */
export const SILENCE_MS = 40_000;

// Connections and retries

/** Timeout for fetching a ticket, and separately for connecting to a server with that ticket. */
export const ATTEMPT_MS = 10_000;
/** A connection that closes sooner than this counts as a failed attempt, so that the backoff keeps growing. */
export const STABLE_MS = 2_000;
/** Replaces `STABLE_MS` for a connection that the server closed because its ticket was no longer valid. */
export const STABLE_TICKET_MS = 250;
/**
 * Time after which a temporary error is cleared from the status. The server repeats `trouble` events while a problem
 * lasts, but does not report when it is resolved.
 */
export const TROUBLE_MS = 45_000;
const FIRST_PAUSE_MS = 250;
const LONGEST_PAUSE_MS = 10_000;

export type Timer = ReturnType<typeof setTimeout>;

/**
 * Starts a stopwatch and returns a function that gives the elapsed milliseconds. It reads two clocks, because the
 * monotonic clock may stop while the machine sleeps, and the wall clock may be set back.
 */
export function stopwatch(): () => number {
  const wall = Date.now();
  const monotonic = performance.now();
  return () => Math.max(Date.now() - wall, performance.now() - monotonic);
}

/** Returns the exponential backoff after `failures` earlier failures. Jitter keeps clients from retrying in unison. */
export function backoffMs(failures: number): number {
  return Math.min(FIRST_PAUSE_MS * 2 ** failures, LONGEST_PAUSE_MS) * (0.25 + 0.75 * Math.random());
}
