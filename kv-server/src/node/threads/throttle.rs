//! Throttles low-priority work on the checkpoint thread.
//!
//! A split reads its shard three times, and unthrottled it would take a whole core or disk away from clients. So while
//! the rest of the process is busy, the thread sleeps for a multiple of each step's duration. Unlike a limit in bytes
//! per second, this adapts to any disk.

use std::time::{Duration, Instant};

/// Ratio of sleep time to work time while low-priority work is throttled.
const PAUSE_FACTOR: u32 = 2;
/// Maximum length of a single throttling pause, which bounds how long a pause can delay a new job.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Maximum sleep time that throttled background work can accumulate. Sleep time is proportional to work time, so
/// without this cap a single disk stall could suspend the work for a long time.
const PENDING_PAUSE_MAX: Duration = Duration::from_millis(200);
/// Minimum window over which the checkpoint thread measures the CPU usage of the process's other threads. Background
/// work is throttled if those threads used more than 5% of a core.
const WINDOW: Duration = Duration::from_millis(500);

pub(super) struct BackgroundThrottle {
    /// The start of the current CPU usage measurement, and the CPU time that the process's other threads had used by
    /// then.
    window: (Instant, Duration),
    are_others_busy: bool,
    pending_pause: Duration,
}

impl BackgroundThrottle {
    pub(super) fn new(now: Instant) -> Self {
        Self { window: (now, Duration::ZERO), are_others_busy: false, pending_pause: Duration::ZERO }
    }

    /// Records that a unit of low-priority work ran from `began` to `now`. If the process's other threads are busy,
    /// adds a proportional amount to the time that this thread must sleep.
    pub(super) fn count_step(&mut self, began: Instant, now: Instant, cpu_of_others: impl FnOnce() -> Duration) {
        let (since, before) = self.window;
        if now - since >= WINDOW {
            self.window = (now, cpu_of_others());
            self.are_others_busy = self.window.1.saturating_sub(before) > (now - since) / 20;
        }
        if self.are_others_busy {
            self.pending_pause = PENDING_PAUSE_MAX.min(self.pending_pause + (now - began) * PAUSE_FACTOR);
        }
    }

    /// Returns how long the throttled thread should sleep before its next unit of low-priority work, or `None` if it
    /// needn't sleep. Sleep time accumulates as the thread works, and each call takes at most `PAUSE_MAX` of it.
    pub(super) fn take(&mut self) -> Option<Duration> {
        let pause = self.pending_pause.min(PAUSE_MAX);
        self.pending_pause -= pause;
        (!pause.is_zero()).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_thread_pauses_briefly_and_only_while_other_threads_are_busy() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let mut throttle = BackgroundThrottle::new(start);
        let mut rest = |from, to, cpu| {
            throttle.count_step(start + ms(from), start + ms(to), || ms(cpu));
            std::iter::from_fn(|| throttle.take()).inspect(|pause| assert!(*pause <= PAUSE_MAX)).sum::<Duration>()
        };
        assert_eq!(rest(995, 1_000, 10), Duration::ZERO);
        assert_eq!(rest(1_995, 2_000, 300), ms(5) * PAUSE_FACTOR);
        assert_eq!(rest(2_000, 9_000, 3_000), PENDING_PAUSE_MAX);
        assert_eq!(rest(9_995, 10_000, 3_010), Duration::ZERO);
    }
}
