//! Bounds the time that the event loop loses to reads which were meant not to wait.
//!
//! Some systems can't tell whether a read would wait, so the loop just reads. Even `RWF_NOWAIT` hands a miss to the
//! device, and waits while that one's queue is full. So the loop times its reads. While too many were slow it makes
//! none, and all go to the reader threads.
//!
//! On busy cores a read is also slow if the system preempts the loop in it. Reader threads would only add to that load,
//! so such a read does not count, unless the loop has slept too. Only Linux tells the two apart.

use std::{
    ffi::c_long,
    time::{Duration, Instant},
};

/// Slow reads may take one part in so many of the loop's time.
const STALL_TIME_DIVISOR: u32 = 8;
/// They may take so long in a row, and one read more.
const BURST: Duration = Duration::from_millis(20);
/// A read counts for at most so long. The process may have been paused in it.
const COUNTED_MAX: Duration = Duration::from_millis(500);
/// A read of cached bytes takes less than so many microseconds, and one more for each [`CACHED_BYTES_PER_MICRO`].
const CACHED_MICROS: u64 = 50;
const CACHED_BYTES_PER_MICRO: u64 = 256;

#[derive(Default)]
pub(super) struct StallLimiter {
    /// The time by which the slow reads so far are within their share.
    within_budget_at: Option<Instant>,
    /// As of this turn's first read, or its last slow one. A system call for each read would cost too much.
    switches: Option<ContextSwitches>,
}

/// The context switches of a thread.
#[derive(Clone, Copy, Default)]
struct ContextSwitches {
    sleeps: c_long,
    preemptions: c_long,
}

impl StallLimiter {
    /// The loop sleeps between turns, which says nothing about its reads.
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
    fn slow_reads_get_their_share_of_the_time_and_quick_ones_all() {
        for (micros, expected) in [(5, 8_000..=8_000), (1_000, 1_000..=1_020), (8_000, 1_000..=1_003)] {
            let mut stalls = StallLimiter::default();
            let start = Instant::now();
            let took = Duration::from_micros(micros);
            let mut reads = 0;
            for now in (0..8_000).map(|step| start + took * step) {
                if stalls.allows_read(now) {
                    // A real preemption of the test must not excuse a read.
                    stalls.switches = None;
                    stalls.record_read(now, took, 4_096);
                    reads += 1;
                }
            }
            assert!(expected.contains(&reads), "{reads} reads of {micros} us");
        }
    }
}
