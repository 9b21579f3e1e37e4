// The client's clocks and durations. The durations stand together, because they must fit into each other: a probe, a
// pause and a new connection all have to end within a call's timeout.

// Calls

export const DEFAULT_TIMEOUT_MS = 10_000;
/** The server must answer by this share of the time earlier, so that a definite refusal arrives before the timeout. */
export const MARGIN = 0.1;
export const LONGEST_TIMEOUT_MS = 60_000;
/** Increments have fallen behind if the first has waited so long, and they are too many for one chain. */
export const BACKLOG_MS = 1_000;

// Dead and stalled links

/** An answer is overdue so long after the timeout. Each break adds this again, in case the network is just slow. */
export const GRACE_MS = 5_000;
/** A request probes the connection after a quarter of its time, within these bounds. The probe gets as long again. */
export const LEAST_PROBE_MS = 1_000;
export const MOST_PROBE_MS = 2_500;
/** A probe queues behind the requests, which a slow link sends at this rate. */
export const CHARACTERS_PER_MS = 16;
/** The writes on a former socket are checked so often, to see whether they are still worth the wait. */
export const REVIEW_MS = 250;
/** A server sends a heartbeat every 15 s. */
export const SILENCE_MS = 40_000;

// Connections and retries

/** The time for fetching a ticket, and again for reaching a server with it. */
export const ATTEMPT_MS = 10_000;
/** A connection that ends sooner counts as a failed attempt, so that the pauses keep growing. */
export const STABLE_MS = 2_000;
/** The same for a connection that has ended with its ticket. */
export const STABLE_TICKET_MS = 250;
/** A server repeats its reports of trouble, but does not report the end. */
export const TROUBLE_MS = 45_000;
const FIRST_PAUSE_MS = 250;
const LONGEST_PAUSE_MS = 10_000;

export type Timer = ReturnType<typeof setTimeout>;

/**
 * Returns a function that tells the milliseconds since now. It reads two clocks, because the monotonic clock may stop
 * while the machine sleeps, and the wall clock may be set back.
 */
export function stopwatch(): () => number {
  const wall = Date.now();
  const monotonic = performance.now();
  return () => Math.max(Date.now() - wall, performance.now() - monotonic);
}

/** The pause after so many earlier failures. It is random, so that a crowd does not return all at once. */
export function backoffMs(failures: number): number {
  return Math.min(FIRST_PAUSE_MS * 2 ** failures, LONGEST_PAUSE_MS) * (0.25 + 0.75 * Math.random());
}
