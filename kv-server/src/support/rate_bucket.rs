//! A leaky bucket, on which the rate limits of users are built.

use std::{sync::Mutex, time::Duration};

use tokio::time::Instant;

use super::locks::lock;

/// A bucket that work fills, and that drains at a fixed rate. Its level is measured as the time that it needs to drain.
pub(crate) struct RateBucket {
    /// The rate at which the bucket drains. It must not be 0.
    pub(crate) per_sec: usize,
    /// The level up to which work is admitted. This much time's worth of the rate can be used in one go.
    burst: Duration,
    empty_at: Mutex<Instant>,
}

impl RateBucket {
    pub(crate) fn new(per_sec: usize, burst: Duration) -> Self {
        Self { per_sec, burst, empty_at: Mutex::new(Instant::now()) }
    }

    /// Adds `amount` to the bucket, even if that exceeds the burst.
    pub(crate) fn spend(&self, amount: usize) {
        let mut empty_at = lock(&self.empty_at);
        *empty_at = Instant::now().max(*empty_at) + self.cost(amount);
    }

    /// Adds `amount` to the bucket if it fits within the burst, or fails with the time until it will fit. An amount that
    /// is larger than the burst fits once the bucket is empty.
    pub(crate) fn take(&self, amount: usize) -> Result<(), Duration> {
        let mut empty_at = lock(&self.empty_at);
        let now = Instant::now();
        let level = empty_at.saturating_duration_since(now);
        let excess = (level + self.cost(amount).min(self.burst)).saturating_sub(self.burst);
        if !excess.is_zero() {
            // Callers round the delay down to milliseconds.
            return Err(excess + Duration::from_millis(1));
        }
        *empty_at = now + level + self.cost(amount);
        Ok(())
    }

    /// Returns how long to wait until the bucket is below its burst, or `None` if it is.
    pub(crate) fn delay(&self) -> Option<Duration> {
        self.backlog().checked_sub(self.burst).map(|excess| excess + Duration::from_millis(1))
    }

    /// Returns the time until the bucket is empty.
    pub(crate) fn backlog(&self) -> Duration {
        lock(&self.empty_at).saturating_duration_since(Instant::now())
    }

    fn cost(&self, amount: usize) -> Duration {
        Duration::from_nanos_u128(amount as u128 * 1_000_000_000 / self.per_sec as u128)
    }
}
