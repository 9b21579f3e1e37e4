//! Limits the time that the event loop spends blocked in reads that were supposed to be non-blocking.
//!
//! Some systems can't tell whether a read would block, so the event loop simply reads. Even with `RWF_NOWAIT`, a page
//! cache miss is submitted to the device, and blocks while the device's queue is full. The event loop therefore times
//! its reads. After too many slow ones it temporarily stops reading, and all reads go to the reader threads.
//!
//! On busy cores, a read can also be slow because the event loop thread was preempted during it. Reader threads would
//! only add to the CPU load, so such a read is not counted unless the thread also slept. Only Linux can distinguish the
//! two cases.

use std::{
    ffi::c_long,
    time::{Duration, Instant},
};

/// The event loop may spend at most `1 / STALL_TIME_DIVISOR` of its time blocked in slow disk reads.
const STALL_TIME_DIVISOR: u32 = 8;
/// Maximum time that the event loop may spend in consecutive slow disk reads before it leaves reads to the reader
/// threads. The last read may overshoot this limit.
const BURST: Duration = Duration::from_millis(20);
/// Maximum time that a single slow disk read is charged against the event loop's budget for blocking reads. The cap is
/// needed because the process may have been paused during the read.
const COUNTED_MAX: Duration = Duration::from_millis(500);
/// Base threshold, in microseconds, above which a read is too slow to have come from the page cache. The threshold
/// grows by one microsecond per [`CACHED_BYTES_PER_MICRO`] bytes read.
const CACHED_MICROS: u64 = 50;
const CACHED_BYTES_PER_MICRO: u64 = 256;

#[derive(Default)]
pub(super) struct StallLimiter {
    /// The time at which the event loop will be back within its budget for slow disk reads, if it makes no more of
    /// them. The budget is a fixed fraction of the elapsed time.
    within_budget_at: Option<Instant>,
    /// The thread's context switch counts, sampled at the first disk read of each event loop iteration and again after
    /// each slow read. Sampling at every read would take too many system calls.
    switches: Option<ContextSwitches>,
}

/// A thread's counts of voluntary and involuntary context switches.
#[derive(Clone, Copy, Default)]
struct ContextSwitches {
    sleeps: c_long,
    preemptions: c_long,
}

impl StallLimiter {
    /// Discards the sampled context switch counts at the start of an event loop iteration. The loop sleeps between
    /// iterations, and those sleeps must not be mistaken for blocking reads.
    pub(super) fn begin_turn(&mut self) {
        self.switches = None;
    }

    pub(super) fn allows_read(&mut self, now: Instant) -> bool {
        self.switches.get_or_insert_with(ContextSwitches::of_this_thread);
        self.within_budget_at.is_none_or(|paid_at| paid_at <= now + BURST * (STALL_TIME_DIVISOR - 1))
    }

    pub(super) fn record_read(&mut self, began: Instant, took: Duration, bytes: usize) {
        if took > Duration::from_micros(CACHED_MICROS + bytes as u64 / CACHED_BYTES_PER_MICRO) {
            self.record_slow_read(began, took, ContextSwitches::of_this_thread());
        }
    }

    fn record_slow_read(&mut self, began: Instant, took: Duration, after: ContextSwitches) {
        let before = self.switches.replace(after).unwrap_or(after);
        let was_only_preempted = after.preemptions != before.preemptions && after.sleeps == before.sleeps;
        if !was_only_preempted {
            let from = self.within_budget_at.map_or(began, |paid_at| paid_at.max(began));
            self.within_budget_at = Some(from + took + took.min(COUNTED_MAX) * (STALL_TIME_DIVISOR - 1));
        }
    }
}

impl ContextSwitches {
    #[cfg(target_os = "linux")]
    fn of_this_thread() -> Self {
        use nix::sys::resource::{UsageWho, getrusage};

        let Ok(usage) = getrusage(UsageWho::RUSAGE_THREAD) else { return Self::default() };
        Self { sleeps: usage.voluntary_context_switches(), preemptions: usage.involuntary_context_switches() }
    }

    #[cfg(not(target_os = "linux"))]
    fn of_this_thread() -> Self {
        Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_read_counts_unless_the_loop_was_only_preempted() {
        let now = Instant::now();
        for (sleeps, preemptions, is_excused) in [(0, 1, true), (1, 1, false), (1, 0, false), (0, 0, false)] {
            let mut stalls = StallLimiter { switches: Some(ContextSwitches::default()), ..StallLimiter::default() };
            let after = ContextSwitches { sleeps, preemptions };
            stalls.record_slow_read(now, COUNTED_MAX, after);
            assert_eq!(stalls.allows_read(now), is_excused);

            stalls.record_slow_read(now, COUNTED_MAX, after);
            assert!(!stalls.allows_read(now), "a preemption excuses one read");
        }
    }

    #[test]
    fn slow_reads_are_throttled_and_fast_reads_are_not() {
        for (micros, expected) in [(5, 8_000..=8_000), (1_000, 1_000..=1_020), (8_000, 1_000..=1_003)] {
            let mut stalls = StallLimiter::default();
            let start = Instant::now();
            let took = Duration::from_micros(micros);
            let mut reads = 0;
            for now in (0..8_000).map(|step| start + took * step) {
                if stalls.allows_read(now) {
                    // Prevent a real preemption of the test thread from exempting the read.
                    stalls.switches = None;
                    stalls.record_read(now, took, 4_096);
                    reads += 1;
                }
            }
            assert!(expected.contains(&reads), "{reads} reads of {micros} us");
        }
    }
}
