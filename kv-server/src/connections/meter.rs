//! The limits of one user at this node. Each rate allows a burst of one second.
//!
//! The size of an answer is not known when its request is admitted. So the user owes these bytes, and its next operations
//! wait until they are paid. A request above the bytes of a second waits for a full allowance, and owes the rest.

use std::{
    collections::BTreeMap,
    num::NonZeroU32,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use governor::{
    Quota, RateLimiter,
    clock::{Clock, Reference},
    middleware::NoOpMiddleware,
    state::{InMemoryState, NotKeyed},
};
use kv_core::{error::Error, users::Limits};

use super::connection_state::ConnectionState;
use crate::clock;

/// The node's clock, for governor.
#[derive(Clone)]
pub(crate) struct NodeClock;

impl Clock for NodeClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        Duration::from_micros(clock::now().0)
    }
}

/// An allowance that fills in a second.
struct Rate<C: Clock> {
    limiter: RateLimiter<NotKeyed, InMemoryState, C, NoOpMiddleware<C::Instant>>,
    limit: u32,
}

impl<C: Clock> Rate<C> {
    fn new(limit: u32, clock: C) -> Option<Self> {
        Some(Self { limiter: RateLimiter::direct_with_clock(Quota::per_second(NonZeroU32::new(limit)?), clock), limit })
    }

    /// Takes so much, or the full allowance if that is less. Returns the rest, or the milliseconds to wait.
    fn take(&self, wanted: u64) -> Result<u64, u64> {
        let part = u32::try_from(wanted).unwrap_or(u32::MAX).min(self.limit);
        match NonZeroU32::new(part).and_then(|part| self.limiter.check_n(part).ok()?.err()) {
            Some(not_yet) => Err(not_yet.wait_time_from(self.limiter.clock().now()).as_millis() as u64 + 1),
            None => Ok(wanted - u64::from(part)),
        }
    }
}

/// Counts for one user.
pub(crate) struct Meter<C: Clock = NodeClock> {
    pub(crate) limits: Limits,
    operations: Option<Rate<C>>,
    bytes: Option<Rate<C>>,
    /// Bytes that are not paid yet, and the time of the last payment.
    owed: Mutex<(u64, C::Instant)>,
    /// By their addresses in memory, which the weak pointers keep from being used again.
    connections: Mutex<BTreeMap<usize, Weak<ConnectionState>>>,
}

impl<C: Clock + Clone> Meter<C> {
    pub(crate) fn new(limits: Limits, clock: C) -> Self {
        let owed = Mutex::new((0, clock.now()));
        let (operations, bytes) = (Rate::new(limits.operations, clock.clone()), Rate::new(limits.bytes, clock));
        Self { limits, operations, bytes, owed, connections: Mutex::default() }
    }

    /// Counts an operation with so many bytes.
    pub(crate) fn take(&self, bytes: usize) -> Result<(), Error> {
        if let Some(rate) = &self.operations {
            rate.take(1).map_err(|ms| Error::overloaded("the user is at its limit of operations a second", ms))?;
        }
        if let Some(rate) = &self.bytes {
            let refusal = |ms| Error::overloaded("the user is at its limit of bytes a second", ms);
            self.pay().map_err(refusal)?;
            let owed = rate.take(bytes as u64).map_err(refusal)?;
            lock(&self.owed).0 += owed;
        }
        Ok(())
    }

    /// Pays the bytes that the user owes, or returns the milliseconds to wait before the next payment.
    pub(crate) fn pay(&self) -> Result<(), u64> {
        let Some(rate) = &self.bytes else { return Ok(()) };
        let mut debt = self.debt(rate);
        while debt.0 > 0 {
            debt.0 = rate.take(debt.0)?;
        }
        Ok(())
    }

    /// The allowance holds one second. The time for which the user was idle beyond that pays its debt.
    fn debt(&self, rate: &Rate<C>) -> MutexGuard<'_, (u64, C::Instant)> {
        let (mut debt, now) = (lock(&self.owed), rate.limiter.clock().now());
        let idle = Duration::from(now.duration_since(debt.1)).saturating_sub(Duration::from_secs(1));
        *debt = (debt.0.saturating_sub((idle.as_secs_f64() * f64::from(rate.limit)) as u64), now);
        debt
    }

    /// Counts the bytes of an answer.
    pub(crate) fn owe(&self, bytes: usize) {
        if let Some(rate) = self.bytes.as_ref().filter(|_| bytes > 0) {
            self.debt(rate).0 += rate.take(bytes as u64).unwrap_or(bytes as u64);
        }
    }

    /// Counts a connection from its first call on, until it closes.
    pub(crate) fn connect(&self, connection: &Arc<ConnectionState>) -> Result<(), Error> {
        let (mut open, key) = (lock(&self.connections), Arc::as_ptr(connection).addr());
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use governor::clock::FakeRelativeClock;

    use super::*;

    /// The operations that a caller gets through in 100 seconds, if it waits as it is told.
    fn served(limits: Limits, request_bytes: usize, answer_bytes: usize) -> u32 {
        let clock = FakeRelativeClock::default();
        let (meter, mut served, mut waited) = (Meter::new(limits, clock.clone()), 0, 0);
        while waited < 100_000 {
            match meter.take(request_bytes).map_err(|error| error.retry_after_ms().unwrap()) {
                Ok(()) => {
                    meter.owe(answer_bytes);
                    served += 1;
                }
                Err(ms) => {
                    clock.advance(Duration::from_millis(ms));
                    waited += ms;
                }
            }
        }
        served
    }

    #[test]
    fn an_idle_user_pays_its_debt() {
        for (seconds, is_served) in [(90, false), (101, true)] {
            let clock = FakeRelativeClock::default();
            let meter = Meter::new(Limits { bytes: 1_000, ..Limits::default() }, clock.clone());
            meter.owe(100_000);
            clock.advance(Duration::from_secs(seconds));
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
        ] {
            let served = served(limits, request, answer);
            assert!(expected.contains(&served), "{served} of {request} and {answer} bytes");
        }
    }
}
