//! Paces the checkpoint thread, so that its work yields to requests.
//!
//! All replicas of a shard take their checkpoints at the same time. At full speed, each would take a whole core or disk
//! away from clients. So while the node is busy with requests, the thread sleeps for a multiple of each step's
//! duration. Unlike a limit in bytes per second, this adapts to any disk. Unlike a lower thread priority, it can be
//! lifted without privileges.
//!
//! The thread never sleeps while it has [urgent](Priority::Urgent) work. It also stops sleeping under sustained writes,
//! when checkpoints need so much of its time that it couldn't keep up otherwise.

use std::time::{Duration, Instant};

use kv_core::checkpoint::Priority;

/// Ratio of sleep time to work time while the thread is throttled.
const PAUSE_FACTOR: u32 = 3;
/// Maximum length of a single throttling pause, which bounds how long a pause can delay a new job.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Maximum sleep time that throttled work can accumulate. Sleep time is proportional to work time, so without this cap
/// a single disk stall could suspend the work for a long time.
const PENDING_PAUSE_MAX: Duration = Duration::from_millis(200);
/// Minimum window over which the checkpoint thread measures the node's rate of requests.
const WINDOW: Duration = Duration::from_millis(500);
/// The node is busy if its requests arrive more often than this, on average. Health checks and a few renewals don't.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// Writes count as sustained if checkpoints take more than `1 / SUSTAINED_DIVISOR` of the time. Overwrites cause about
/// three times as much work for compactions as for checkpoints, so below that, both keep up even with their pauses.
const SUSTAINED_DIVISOR: u32 = 4 * (PAUSE_FACTOR + 1);
/// The backlog at which throttling stops. It allows for one large checkpoint, and limits the pauses at the start of a
/// bulk load to less than a second.
const BACKLOG_MAX: Duration = Duration::from_secs(3);

pub(super) struct BackgroundThrottle {
    /// The start of the current measurement, and the node's count of requests at that time.
    window: (Instant, u64),
    is_node_busy: bool,
    /// A leaky bucket that detects sustained writes. Each step of a checkpoint adds its duration times
    /// `SUSTAINED_DIVISOR`. The bucket drains in real time, except during urgent work.
    backlog: Duration,
    last_step_end: Instant,
    pending_pause: Duration,
}

impl BackgroundThrottle {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window: (now, 0),
            is_node_busy: false,
            backlog: Duration::ZERO,
            last_step_end: now,
            pending_pause: Duration::ZERO,
        }
    }

    /// Records that a step of the given priority ran from `began` to `now`. If the thread is throttled, adds a
    /// proportional amount to the time that it must sleep. `requests` is the node's count of requests so far.
    pub(super) fn count_step(&mut self, priority: Priority, began: Instant, now: Instant, requests: u64) {
        let (since, before) = self.window;
        if now - since >= WINDOW {
            self.window = (now, requests);
            self.is_node_busy = u128::from(requests - before) * BUSY_INTERVAL.as_nanos() > (now - since).as_nanos();
        }

        // The bucket holds more than `BACKLOG_MAX`, so that a short gap between checkpoints doesn't resume throttling.
        let took = now - began;
        let added = match priority {
            Priority::Urgent => took,
            Priority::Checkpoint => took * SUSTAINED_DIVISOR,
            Priority::Background => Duration::ZERO,
        };
        let drained = self.backlog.saturating_sub(began - self.last_step_end);
        self.backlog = (drained + added).saturating_sub(took).min(2 * BACKLOG_MAX);
        self.last_step_end = now;

        if self.is_node_busy && priority != Priority::Urgent && self.backlog < BACKLOG_MAX {
            self.pending_pause = PENDING_PAUSE_MAX.min(self.pending_pause + took * PAUSE_FACTOR);
        }
    }

    /// Returns how long the thread should sleep before its next step, unless that step is urgent. Returns `None` if it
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

    const STEP: Duration = Duration::from_millis(2);
    /// Request rates, per second.
    const BUSY: u64 = 200;
    const QUIET: u64 = 50;

    /// A checkpoint thread with a simulated clock.
    struct Thread {
        throttle: BackgroundThrottle,
        now: Instant,
        started: Instant,
        requests_per_second: u64,
    }

    impl Thread {
        fn new(requests_per_second: u64) -> Self {
            let now = Instant::now();
            let mut thread = Self { throttle: BackgroundThrottle::new(now), now, started: now, requests_per_second };
            thread.wait(WINDOW);
            thread
        }

        fn wait(&mut self, time: Duration) {
            self.now += time;
        }

        /// Runs steps that each take `took`, and returns the total time slept.
        fn work(&mut self, priority: Priority, steps: u32, took: Duration) -> Duration {
            let mut slept = Duration::ZERO;
            for _ in 0..steps {
                let began = self.now;
                self.wait(took);
                let requests = (self.now - self.started).as_millis() as u64 * self.requests_per_second / 1_000;
                self.throttle.count_step(priority, began, self.now, requests);
                while let Some(pause) = self.throttle.take() {
                    assert!(pause <= PAUSE_MAX);
                    self.wait(pause);
                    slept += pause;
                }
            }
            slept
        }
    }

    #[test]
    fn only_work_that_can_wait_is_paced_and_only_while_the_node_is_busy() {
        assert_eq!(Thread::new(BUSY).work(Priority::Background, 5_000, STEP), 5_000 * STEP * PAUSE_FACTOR);
        assert_eq!(Thread::new(BUSY).work(Priority::Urgent, 10, STEP), Duration::ZERO);
        assert_eq!(Thread::new(QUIET).work(Priority::Background, 10, STEP), Duration::ZERO);
    }

    #[test]
    fn a_stalled_step_causes_a_bounded_pause() {
        assert_eq!(Thread::new(BUSY).work(Priority::Background, 1, Duration::from_secs(7)), PENDING_PAUSE_MAX);
    }

    #[test]
    fn occasional_checkpoints_are_paced_throughout() {
        let mut thread = Thread::new(BUSY);
        for _ in 0..20 {
            assert_eq!(thread.work(Priority::Checkpoint, 100, STEP), 100 * STEP * PAUSE_FACTOR);
            thread.wait(Duration::from_secs(3));
        }
    }

    #[test]
    fn sustained_writes_suspend_all_pacing_until_they_stop() {
        let mut thread = Thread::new(BUSY);
        assert!(thread.work(Priority::Checkpoint, 5_000, STEP) < Duration::from_secs(1));
        for _ in 0..20 {
            assert_eq!(thread.work(Priority::Background, 150, STEP), Duration::ZERO);
            assert_eq!(thread.work(Priority::Checkpoint, 50, STEP), Duration::ZERO);
        }

        thread.wait(2 * BACKLOG_MAX);
        assert_eq!(thread.work(Priority::Background, 1, STEP), STEP * PAUSE_FACTOR);
    }
}
