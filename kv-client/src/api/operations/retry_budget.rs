//! The time of a call that tries again after conflicts.
//!
//! A write that the deadline cuts short has an unknown outcome, while one that is never sent has certainly not happened.
//! So no round begins with less time than it is likely to need.

use std::time::Duration;

use tokio::time::Instant;

/// The reserve is a quarter of the call's time but at most this, unless writes have been slow.
const BASE_RESERVE_MAX: Duration = Duration::from_secs(1);

/// The deadline of a call, and the duration of its writes. The time that the application takes does not count for these.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    pub(crate) deadline: Instant,
    total: Duration,
    slowest_write: Duration,
}

impl RetryBudget {
    /// A call that begins now.
    pub(crate) fn within(total: Duration) -> Self {
        let total = total.min(crate::api::backend::TIMEOUT_MAX);
        Self { deadline: Instant::now() + total, total, slowest_write: Duration::ZERO }
    }

    /// Notes the answer to a write that began then.
    pub(crate) fn record_write(&mut self, began: Instant) {
        self.slowest_write = self.slowest_write.max(began.elapsed());
    }

    /// Whether another round may begin after this pause.
    pub(crate) fn has_time_after(&self, pause: Duration) -> bool {
        Instant::now() + pause + self.reserve() < self.deadline
    }

    /// Whether the write of this round may still begin, after reads and work of the application that took their time.
    pub(crate) fn has_time_to_write(&self) -> bool {
        Instant::now() + self.reserve() / 2 < self.deadline
    }

    fn reserve(&self) -> Duration {
        (3 * self.slowest_write).clamp((self.total / 4).min(BASE_RESERVE_MAX), self.total / 2)
    }
}

/// Time to wait after this number of conflicts: none after the first, then a random time that grows, so that many
/// concurrent updates of a key do not all return at once.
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
        let reserve = |whole, slowest| {
            let budget = RetryBudget::within(Duration::from_millis(whole));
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
