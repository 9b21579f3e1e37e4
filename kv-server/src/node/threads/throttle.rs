//! The pauses of the checkpoint thread in work that can wait.
//!
//! A split reads its shard three times, and would take all of a core or a disk from the clients. So while the rest of
//! the process is busy, the thread rests for a multiple of each step's time. Unlike a rate in bytes, that suits any disk.

use std::time::{Duration, Instant};

/// That multiple.
const PAUSE_FACTOR: u32 = 2;
/// The longest pause, and so the longest time for which it delays a new job.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Most rest that is owed. A step in which the disk hung must not stop the work for long.
const PENDING_PAUSE_MAX: Duration = Duration::from_millis(200);
/// The other threads are busy if they have taken more than a twentieth of a core during this time.
const WINDOW: Duration = Duration::from_millis(500);

pub(super) struct BackgroundThrottle {
    /// The beginning of the window, and the CPU time of the other threads until then.
    window: (Instant, Duration),
    are_others_busy: bool,
    pending_pause: Duration,
}

impl BackgroundThrottle {
    pub(super) fn new(now: Instant) -> Self {
        Self { window: (now, Duration::ZERO), are_others_busy: false, pending_pause: Duration::ZERO }
    }

    /// Counts a step that could have waited.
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

    /// The pause to make instead of the next such step.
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
    fn the_thread_rests_only_beside_busy_threads_and_not_for_long() {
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
