//! Time budget and backoff for calls that retry after conflicts.
//!
//! A write that is interrupted by the deadline has an unknown outcome, whereas a write that was never sent definitely
//! did not happen. So an attempt only starts if enough time is left for it to be likely to finish.

use std::time::Duration;

use tokio::time::Instant;

/// How much time must remain before a call's deadline for it to start another attempt. A call with a short timeout
/// needs only a quarter of that timeout, and a call whose earlier writes were slow needs more.
const BASE_RESERVE_MAX: Duration = Duration::from_secs(1);

/// Number of losses after which the backoff stops growing. Its upper bound is then the time of 256 writes.
pub(crate) const BACKOFF_DOUBLINGS_MAX: u32 = 7;

/// Maximum backoff of a single call after a conflict. It is short because a call that races a steady writer needs many
/// attempts.
pub(crate) const CONFLICT_BACKOFF_MAX: Duration = Duration::from_millis(50);

/// Maximum backoff of a single call after an abort. A retry takes locks, and so can abort other transactions in turn.
pub(crate) const ABORT_BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Maximum backoff of a call that has other calls queued behind it. It is long so that the client that holds a hot key
/// can work through its own queue undisturbed.
pub(crate) const QUEUE_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The smallest factor to which a backoff shrinks as its call runs out of time. Without this limit, the clients of an
/// overloaded key would all stop backing off.
const BACKOFF_SCALE_MIN: f64 = 1.0 / 16.0;

/// The shortest write time that a backoff is based on. An in-memory store takes no time at all.
const WRITE_TIME_MIN: Duration = Duration::from_micros(500);

/// Decides whether a call has time for another attempt, based on its deadline and the duration of its slowest write so
/// far. Time spent in application code doesn't count as write time.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    pub(crate) deadline: Instant,
    total: Duration,
    fastest_write: Option<Duration>,
    slowest_write: Duration,
}

impl RetryBudget {
    /// Creates the budget for a call that starts now and must finish within `total`.
    pub(crate) fn within(total: Duration) -> Self {
        let total = total.min(crate::model::types::TIMEOUT_MAX);
        Self { deadline: Instant::now() + total, total, fastest_write: None, slowest_write: Duration::ZERO }
    }

    pub(crate) fn began(&self) -> Instant {
        self.deadline - self.total
    }

    pub(crate) fn total(&self) -> Duration {
        self.total
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Records the duration of a write that started at `began` and just completed.
    pub(crate) fn record_write(&mut self, began: Instant) {
        let duration = began.elapsed();
        self.fastest_write = Some(self.fastest_write.map_or(duration, |fastest| fastest.min(duration)));
        self.slowest_write = self.slowest_write.max(duration);
    }

    /// Estimates how long a write takes when nothing delays it, from the call's writes so far.
    pub(crate) fn write_time(&self) -> Duration {
        self.fastest_write.unwrap_or_default().max(WRITE_TIME_MIN)
    }

    /// Returns a random backoff for a call that has lost to other writers `losses` times. The upper bound is the time
    /// of four writes after the first loss, and doubles with each further loss, up to `max` or a fifth of the
    /// call's timeout. Without the randomness, the losers would collide again.
    ///
    /// The backoff shrinks in proportion to the time that the call has left. Plain exponential backoff favors the
    /// client that won last, which would keep a hot key while the calls of other clients time out.
    pub(crate) fn backoff(&self, losses: u32, max: Duration) -> Duration {
        let bound = 2 * self.write_time() * (1 << losses.min(BACKOFF_DOUBLINGS_MAX));
        let time_left = self.last_attempt_at().saturating_duration_since(Instant::now());
        let scale = time_left.div_duration_f64(self.total - self.reserve()).max(BACKOFF_SCALE_MIN);
        bound.min(max).min(self.total / 5).mul_f64(scale * fastrand::f64())
    }

    /// Returns the time from which no further attempt may start.
    pub(crate) fn last_attempt_at(&self) -> Instant {
        self.deadline - self.reserve()
    }

    /// Returns whether there would still be enough time for another attempt after waiting for `backoff`.
    pub(crate) fn has_time_after(&self, backoff: Duration) -> bool {
        Instant::now() + backoff < self.last_attempt_at()
    }

    /// Returns whether there would still be enough time to send an attempt's write, after reads and application code
    /// that take another `work`.
    pub(crate) fn has_time_to_write_after(&self, work: Duration) -> bool {
        Instant::now() + work + self.reserve() / 2 < self.deadline
    }

    fn reserve(&self) -> Duration {
        (3 * self.slowest_write).clamp((self.total / 4).min(BASE_RESERVE_MAX), self.total / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::error::{ErrorKind, Outcome},
        testing::MemoryKv,
    };

    const HOUR: Duration = Duration::from_hours(1);

    #[test]
    fn the_reserve_grows_with_the_slowest_write_up_to_half_of_the_time() {
        let reserve = |timeout, slowest| {
            let budget = RetryBudget::within(Duration::from_millis(timeout));
            RetryBudget { slowest_write: Duration::from_millis(slowest), ..budget }.reserve().as_millis()
        };
        assert_eq!(
            [reserve(100, 1), reserve(5_000, 1), reserve(5_000, 500), reserve(5_000, 2_000)],
            [25, 1_000, 1_500, 2_500]
        );
        assert!(RetryBudget::within(HOUR).has_time_after(HOUR / 2));
        assert!(!RetryBudget::within(HOUR).has_time_after(HOUR - BASE_RESERVE_MAX));
    }

    #[test]
    fn a_call_without_any_time_has_no_backoff() {
        assert_eq!(RetryBudget::within(Duration::ZERO).backoff(1, HOUR), Duration::ZERO);
    }

    #[tokio::test]
    async fn no_commit_begins_just_before_the_deadline() {
        let client = MemoryKv::new().client();
        let late = client.transaction(async |txn| {
            tokio::time::sleep(Duration::from_millis(190)).await;
            txn.put("a", "v");
            Ok(())
        });
        let error = late.deadline(Duration::from_millis(200)).await.unwrap_err();
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Timeout, Outcome::NotApplied));
        assert_eq!(client.get("a").await.unwrap(), None);
    }
}
