//! The limits of one user at this node. Each rate allows a burst of one second.
//!
//! The size of an answer is not known when its request is admitted. So the user owes these bytes, and its next operations
//! wait until they are paid. A request above the bytes of a second waits for a full allowance, and owes the rest.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, Weak},
};

use kv_core::{error::Error, types::Time, users::Limits};

use super::connection_state::ConnectionState;
use crate::support::{clock, locks::lock};

/// Allowances count in millionths, so that each microsecond adds a whole number at any rate.
const MILLION: i128 = 1_000_000;
/// Longest wait that is advised at once, in milliseconds. The limit may be lifted meanwhile.
const WAIT_MILLIS_MAX: i128 = 1_000;

/// The node's clock, which tests replace.
pub(crate) trait Clock {
    fn now(&self) -> Time;
}

/// The real one.
pub(crate) struct NodeClock;

impl Clock for NodeClock {
    fn now(&self) -> Time {
        clock::now()
    }
}

/// An allowance that fills in a second.
struct TokenBucket {
    limit: i128,
    /// The allowance that is left, which is negative while the user owes, and the time of that.
    balance: Mutex<(i128, Time)>,
}

impl TokenBucket {
    fn new(limit: u32, now: Time) -> Option<Self> {
        let limit = i128::from(limit);
        (limit > 0).then(|| Self { limit, balance: Mutex::new((limit * MILLION, now)) })
    }

    fn refill(&self, now: Time) -> MutexGuard<'_, (i128, Time)> {
        let mut left = lock(&self.balance);
        let filled = left.0 + i128::from(now.micros_since(left.1)) * self.limit;
        *left = (filled.min(self.limit * MILLION), now.max(left.1));
        left
    }

    /// Takes so much if that is left, or the allowance is full. Otherwise returns the milliseconds to wait.
    fn take(&self, wanted: usize, now: Time) -> Result<(), u64> {
        let mut left = self.refill(now);
        let wanted = wanted as i128;
        let lacking = wanted.min(self.limit) * MILLION - left.0;
        if lacking > 0 {
            return Err((lacking / self.limit / 1_000 + 1).min(WAIT_MILLIS_MAX) as u64);
        }
        left.0 -= wanted * MILLION;
        Ok(())
    }
}

/// Counts for one user.
pub(crate) struct UserRateLimiter<C: Clock = NodeClock> {
    pub(crate) limits: Limits,
    clock: C,
    operations: Option<TokenBucket>,
    bytes: Option<TokenBucket>,
    /// By their addresses in memory, which the weak pointers keep from being used again.
    connections: Mutex<BTreeMap<usize, Weak<ConnectionState>>>,
}

impl<C: Clock> UserRateLimiter<C> {
    pub(crate) fn new(limits: Limits, clock: C) -> Self {
        let operations = TokenBucket::new(limits.operations, clock.now());
        let bytes = TokenBucket::new(limits.bytes, clock.now());
        Self { limits, clock, operations, bytes, connections: Mutex::default() }
    }

    /// Counts an operation with so many bytes.
    pub(crate) fn take(&self, bytes: usize) -> Result<(), Error> {
        let now = self.clock.now();
        if let Some(rate) = &self.operations {
            rate.take(1, now)
                .map_err(|ms| Error::overloaded("the user is at its limit of operations per second", ms))?;
        }
        if let Some(rate) = &self.bytes {
            rate.take(bytes, now)
                .map_err(|ms| Error::overloaded("the user is at its limit of bytes per second", ms))?;
        }
        Ok(())
    }

    /// Succeeds if the user owes no bytes, or returns the milliseconds to wait.
    pub(crate) fn check_byte_debt(&self) -> Result<(), u64> {
        self.bytes.as_ref().map_or(Ok(()), |rate| rate.take(0, self.clock.now()))
    }

    /// Counts the bytes of an answer.
    pub(crate) fn charge_bytes(&self, bytes: usize) {
        if let Some(rate) = self.bytes.as_ref().filter(|_| bytes > 0) {
            rate.refill(self.clock.now()).0 -= bytes as i128 * MILLION;
        }
    }

    /// Counts the opening of a snapshot as one operation for each of its shards. The first was counted at its admission.
    pub(crate) fn charge_snapshot_open(&self, shards: usize) {
        if let Some(rate) = &self.operations {
            rate.refill(self.clock.now()).0 -= shards.saturating_sub(1) as i128 * MILLION;
        }
    }

    /// Counts a connection from its first call on, until it closes.
    pub(crate) fn connect(&self, connection: &Arc<ConnectionState>) -> Result<(), Error> {
        let mut open = lock(&self.connections);
        let key = Arc::as_ptr(connection).addr();
        if self.limits.connections == 0 || open.contains_key(&key) {
            return Ok(());
        }
        open.retain(|_, other| other.strong_count() > 0);
        if open.len() >= self.limits.connections as usize {
            return Err(Error::overloaded("the user is at its limit of connections to this node", 1_000));
        }
        open.insert(key, Arc::downgrade(connection));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    impl Clock for &Cell<Time> {
        fn now(&self) -> Time {
            self.get()
        }
    }

    /// The operations that a caller gets through in 100 seconds, if it waits as it is told.
    fn served(limits: Limits, request_bytes: usize, answer_bytes: usize) -> u32 {
        let clock = &Cell::new(Time(0));
        let meter = UserRateLimiter::new(limits, clock);
        let mut served = 0;
        let mut waited = 0;
        while waited < 100_000 {
            match meter.take(request_bytes).map_err(|error| error.retry_after_ms().unwrap()) {
                Ok(()) => {
                    meter.charge_bytes(answer_bytes);
                    served += 1;
                }
                Err(ms) => {
                    clock.set(clock.get().plus_micros(ms * 1_000));
                    waited += ms;
                }
            }
        }
        served
    }

    #[test]
    fn an_opening_takes_one_operation_for_each_shard() {
        let clock = &Cell::new(Time(0));
        let meter = UserRateLimiter::new(Limits { operations: 10, ..Limits::default() }, clock);
        meter.take(0).unwrap();
        meter.charge_snapshot_open(7);
        assert_eq!((0..10).filter(|_| meter.take(0).is_ok()).count(), 3);
    }

    #[test]
    fn an_idle_user_pays_its_debt() {
        for (seconds, is_served) in [(90, false), (101, true)] {
            let clock = &Cell::new(Time(0));
            let meter = UserRateLimiter::new(Limits { bytes: 1_000, ..Limits::default() }, clock);
            meter.charge_bytes(100_000);
            clock.set(Time(seconds * 1_000_000));
            assert_eq!(meter.take(1).is_ok(), is_served);
        }
    }

    #[test]
    fn a_user_gets_its_rate_whatever_the_sizes_of_requests_and_answers() {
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
            let served = served(limits, request, answer);
            assert!(expected.contains(&served), "{served} of {request} and {answer} bytes");
        }
    }
}
