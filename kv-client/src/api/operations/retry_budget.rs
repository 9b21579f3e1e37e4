//! Time budget for calls that retry after conflicts.
//!
//! A write that is interrupted by the deadline has an unknown outcome, whereas a write that was never sent definitely
//! did not happen. So an attempt only starts if enough time is left for it to be likely to finish.

use std::time::Duration;

use tokio::time::Instant;

/// How much time must remain before a call's deadline for it to start another attempt. A call with a short timeout
/// needs only a quarter of that timeout, and a call whose earlier writes were slow needs more.
const BASE_RESERVE_MAX: Duration = Duration::from_secs(1);

/// Decides whether a call has time for another attempt, based on its deadline and the duration of its slowest write so
/// far. Time spent in application code doesn't count as write time.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    pub(crate) deadline: Instant,
    total: Duration,
    slowest_write: Duration,
}

impl RetryBudget {
    /// Creates the budget for a call that starts now and must finish within `total`.
    pub(crate) fn within(total: Duration) -> Self {
        let total = total.min(crate::api::backend::TIMEOUT_MAX);
        Self { deadline: Instant::now() + total, total, slowest_write: Duration::ZERO }
    }

    /// Records the duration of a write that started at `began` and just completed.
    pub(crate) fn record_write(&mut self, began: Instant) {
        self.slowest_write = self.slowest_write.max(began.elapsed());
    }

    /// Returns whether there would still be enough time for another attempt after waiting for `pause`.
    pub(crate) fn has_time_after(&self, pause: Duration) -> bool {
        Instant::now() + pause + self.reserve() < self.deadline
    }

    /// Returns whether there is still enough time to send the current attempt's write, now that its reads and
    /// application code have run.
    pub(crate) fn has_time_to_write(&self) -> bool {
        Instant::now() + self.reserve() / 2 < self.deadline
    }

    fn reserve(&self) -> Duration {
        (3 * self.slowest_write).clamp((self.total / 4).min(BASE_RESERVE_MAX), self.total / 2)
    }
}

/// Returns the backoff before the next retry, given the number of earlier conflicts. The delay is zero if `conflicts`
/// is 0. Otherwise it is random with an exponentially growing bound, so that concurrent updates of a key don't all
/// retry at the same time.
pub(crate) fn conflict_backoff(conflicts: u32) -> Duration {
    match conflicts {
        0 => Duration::ZERO,
        _ => Duration::from_micros(fastrand::u64(..=BACKOFF_MICROS_MAX.min(500 << conflicts.min(10)))),
    }
}

const BACKOFF_MICROS_MAX: u64 = 50_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::error::{ErrorKind, Outcome},
        testing::MemoryKv,
    };

    const HOUR: Duration = Duration::from_secs(3_600);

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
