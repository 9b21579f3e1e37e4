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
