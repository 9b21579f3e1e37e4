//! Per-user rate and connection limits on this node. Each rate allows a burst of one second's worth.
//!
//! The size of a response is not known when its request is admitted. Response bytes are therefore charged afterwards,
//! which can make the user's balance negative, and later operations must wait until it has recovered. A request that is
//! larger than one second's byte allowance waits for a full bucket, and the remainder becomes debt.
//!
//! Renewals must not wait behind the user's other operations, or for its debt. They are admitted by buckets of their
//! own, with nine tenths of the rates. But they also fill the ordinary buckets, so the user's total stays within its
//! limits. The last tenth keeps renewals from starving the other operations.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use kv_core::{
    error::{Cause, Error},
    users::Limits,
};

use crate::{
    net::admission::ConnectionState,
    support::{locks::lock, rate_bucket::RateBucket},
};

/// A user can use this much time's worth of each rate in one go.
const BURST: Duration = Duration::from_secs(1);
/// Maximum retry delay suggested to a rate-limited client. It is capped because the limit may be lifted in the meantime.
const WAIT_MAX: Duration = Duration::from_secs(1);

fn at_limit(limit: &str, wait: Duration) -> Error {
    let message = format!("the user is at its limit of {limit}");
    Error::overloaded(message, wait.min(WAIT_MAX).as_millis() as u64).because(Cause::UserLimit)
}

fn take_from(operation_rate: Option<&RateBucket>, byte_rate: Option<&RateBucket>, bytes: usize) -> Result<(), Error> {
    if let Some(rate) = operation_rate {
        rate.take(1).map_err(|wait| at_limit("operations per second", wait))?;
    }
    if let Some(rate) = byte_rate {
        rate.take(bytes).map_err(|wait| at_limit("bytes per second", wait))?;
    }
    Ok(())
}

/// Enforces one user's limits on operations per second, bytes per second and connections.
pub(crate) struct UserRateLimiter {
    pub(crate) limits: Limits,
    operations: Option<RateBucket>,
    bytes: Option<RateBucket>,
    renewal_operations: Option<RateBucket>,
    renewal_bytes: Option<RateBucket>,
    /// The user's open connections, keyed by their memory address. The weak pointers prevent an address from being
    /// reused.
    connections: Mutex<BTreeMap<usize, Weak<ConnectionState>>>,
}

impl UserRateLimiter {
    pub(crate) fn new(limits: Limits) -> Self {
        let bucket = |limit: u32| (limit > 0).then(|| RateBucket::new(limit as usize, BURST));
        Self {
            limits,
            operations: bucket(limits.operations),
            bytes: bucket(limits.bytes),
            renewal_operations: bucket(limits.operations - limits.operations / 10),
            renewal_bytes: bucket(limits.bytes - limits.bytes / 10),
            connections: Mutex::default(),
        }
    }

    /// Charges one operation with `bytes` request bytes to the user. Fails with an overload error if the user is at a
    /// rate limit.
    pub(crate) fn take(&self, bytes: usize) -> Result<(), Error> {
        take_from(self.operations.as_ref(), self.bytes.as_ref(), bytes)
    }

    /// Charges a renewal with `bytes` request bytes to the user. Fails only if renewals have used up their share.
    pub(crate) fn take_renewal(&self, bytes: usize) -> Result<(), Error> {
        take_from(self.renewal_operations.as_ref(), self.renewal_bytes.as_ref(), bytes)?;
        self.operations.iter().for_each(|rate| rate.spend(1));
        self.charge_bytes(bytes);
        Ok(())
    }

    /// Returns how long to wait if the user has overdrawn their bytes-per-second limit.
    pub(crate) fn byte_debt(&self) -> Option<Duration> {
        Some(self.bytes.as_ref()?.delay()?.min(WAIT_MAX))
    }

    /// Charges the size of a response to the user's byte rate, even if the balance becomes negative.
    pub(crate) fn charge_bytes(&self, bytes: usize) {
        if let Some(rate) = self.bytes.as_ref().filter(|_| bytes > 0) {
            rate.spend(bytes);
        }
    }

    /// Charges the opening of a snapshot to the user's operation rate limit. It costs one operation per shard, minus
    /// the one operation that was already charged when the request was admitted.
    pub(crate) fn charge_snapshot_open(&self, shards: usize) {
        if let Some(rate) = &self.operations {
            rate.spend(shards.saturating_sub(1));
        }
    }

    /// Counts a connection towards the user's connection limit, from its first call until it closes. Fails if the user
    /// is at the limit.
    pub(crate) fn connect(&self, connection: &Arc<ConnectionState>) -> Result<(), Error> {
        let mut open = lock(&self.connections);
        let key = Arc::as_ptr(connection).addr();
        if self.limits.connections == 0 || open.contains_key(&key) {
            return Ok(());
        }
        open.retain(|_, other| other.strong_count() > 0);
        if open.len() >= self.limits.connections as usize {
            return Err(at_limit("connections to this node", WAIT_MAX));
        }
        open.insert(key, Arc::downgrade(connection));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    /// Returns the number of operations that a client completes in 100 seconds if it honours every retry delay.
    async fn served(limits: Limits, request_bytes: usize, answer_bytes: usize) -> u32 {
        let limiter = UserRateLimiter::new(limits);
        let mut served = 0;
        let mut waited = 0;
        while waited < 100_000 {
            match limiter.take(request_bytes).map_err(|error| error.retry_after_ms().unwrap()) {
                Ok(()) => {
                    limiter.charge_bytes(answer_bytes);
                    served += 1;
                }
                Err(ms) => {
                    advance(Duration::from_millis(ms)).await;
                    waited += ms;
                }
            }
        }
        served
    }

    #[tokio::test(start_paused = true)]
    async fn opening_a_snapshot_costs_one_operation_per_shard() {
        let limiter = UserRateLimiter::new(Limits { operations: 10, ..Limits::default() });
        limiter.take(0).unwrap();
        limiter.charge_snapshot_open(7);
        assert_eq!((0..10).filter(|_| limiter.take(0).is_ok()).count(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn renewals_go_first_but_neither_raise_the_total_rate_nor_take_all_of_it() {
        for limits in [Limits { operations: 10, ..Limits::default() }, Limits { bytes: 100, ..Limits::default() }] {
            for (renewals_per_second, expected) in [(3, (300, 703)), (50, (900, 109))] {
                let limiter = UserRateLimiter::new(limits);
                let (mut renewals, mut others) = (0, 0);
                for _ in 0..100 {
                    others += (0..50).filter(|_| limiter.take(10).is_ok()).count();
                    renewals += (0..renewals_per_second).filter(|_| limiter.take_renewal(10).is_ok()).count();
                    advance(BURST).await;
                }
                assert_eq!((renewals, others), expected);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_user_pays_its_debt() {
        for (seconds, is_served) in [(90, false), (101, true)] {
            let limiter = UserRateLimiter::new(Limits { bytes: 1_000, ..Limits::default() });
            limiter.charge_bytes(100_000);
            advance(Duration::from_secs(seconds)).await;
            assert_eq!(limiter.take(1).is_ok(), is_served);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_gets_its_rate_whatever_the_sizes_of_requests_and_answers() {
        let bytes = Limits { bytes: 1_000, ..Limits::default() };
        for (limits, request, answer, expected) in [
            (Limits { operations: 10, ..Limits::default() }, 1 << 20, 1 << 20, 1_000..=1_010),
            (bytes, 100, 0, 1_000..=1_010),
            (bytes, 10, 90, 1_000..=1_011),
            (bytes, 5_000, 0, 20..=21),
            (bytes, 10, 4_990, 20..=21),
            (Limits { bytes: 600_000_000, ..bytes }, 60_000_000, 0, 1_000..=1_010),
            (Limits { bytes: 4_000_000_000, ..bytes }, 0, 400_000_000, 1_000..=1_011),
        ] {
            let served = served(limits, request, answer).await;
            assert!(expected.contains(&served), "{served} of {request} and {answer} bytes");
        }
    }
}
