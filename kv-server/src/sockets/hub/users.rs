//! The limits that all sockets of one user share at this server.

use std::{cell::Cell, rc::Rc, time::Duration};

use tokio::time::Instant;

use super::{
    Hub,
    account::{Account, Charge},
};
use crate::sockets::protocol::failure::{Failure, Result};

/// A rate allows the work of so long a time at once.
const BURST: Duration = Duration::from_secs(2);
/// A user may read so many times the bytes that it may send. The messages of a feed don't count.
const READ_FACTOR: usize = 16;
/// Without this limit, two users could take all unshared streams of a server.
const UNSHARED_STREAMS_MAX: usize = 128;

/// A leaky bucket.
pub(crate) struct RateLimiter {
    per_sec: usize,
    empty_at: Cell<Instant>,
}

impl RateLimiter {
    pub(crate) fn new(per_sec: usize) -> Self {
        Self { per_sec, empty_at: Cell::new(Instant::now()) }
    }

    pub(crate) fn spend(&self, amount: usize) {
        let time = Duration::from_secs_f64(amount as f64 / self.per_sec as f64);
        self.empty_at.set(self.empty_at.get().max(Instant::now()) + time);
    }

    /// The time until the rate allows more; `None` if it does now.
    pub(crate) fn delay(&self) -> Option<Duration> {
        self.backlog().checked_sub(BURST).map(|excess| excess + Duration::from_millis(1))
    }

    fn backlog(&self) -> Duration {
        self.empty_at.get().saturating_duration_since(Instant::now())
    }
}

/// The usage of one user. Tickets with `all` have none.
pub(crate) struct User {
    pub(crate) calls: RateLimiter,
    sent_bytes: RateLimiter,
    pub(crate) read_bytes: RateLimiter,
    sockets: Rc<Account>,
    unshared_streams: Rc<Account>,
}

impl User {
    /// Counts a call, or refuses it.
    pub(crate) fn admit_call(&self, bytes: usize) -> Result<()> {
        for (rate, unit) in self.rates() {
            if let Some(pause) = rate.delay() {
                let message = format!("the user is at its limit of {} {unit} per second; slow down", rate.per_sec);
                return Err(Failure::overloaded(message).with_retry_after(pause));
            }
        }
        self.calls.spend(1);
        self.sent_bytes.spend(bytes);
        Ok(())
    }

    /// Whether a stream may read more. Streams leave half of the burst to the user's calls.
    pub(crate) fn may_stream(&self) -> bool {
        self.read_bytes.backlog() <= BURST / 2
    }

    /// Whether the server can forget the user. A new connection must not reset the rates.
    pub(super) fn is_idle(&self) -> bool {
        self.sockets.used() == 0 && self.rates().iter().all(|(rate, _)| rate.backlog().is_zero())
    }

    fn rates(&self) -> [(&RateLimiter, &'static str); 3] {
        [(&self.calls, "calls"), (&self.sent_bytes, "sent bytes"), (&self.read_bytes, "read bytes")]
    }
}

impl Hub {
    /// Counts a socket for its user, or refuses it.
    pub(crate) fn admit_user(&self, name: &str) -> Result<(Rc<User>, Charge)> {
        let limits = &self.limits;
        let mut users = self.users.borrow_mut();
        let user = users.entry(name.to_owned()).or_insert_with(|| {
            Rc::new(User {
                calls: RateLimiter::new(limits.user_calls_per_sec),
                sent_bytes: RateLimiter::new(limits.user_bytes_per_sec),
                read_bytes: RateLimiter::new(limits.user_bytes_per_sec.saturating_mul(READ_FACTOR)),
                sockets: Rc::default(),
                unshared_streams: self.unshared_streams.child(),
            })
        });

        if user.sockets.used() >= limits.user_sockets {
            return Err(Failure::overloaded(format!("the user has {} sockets here; close one", limits.user_sockets)));
        }
        user.admit_call(0)?;
        Ok((user.clone(), user.sockets.charge(1)))
    }

    /// Counts a watch, or a subscription to several partitions, or refuses it.
    pub(crate) fn admit_unshared_stream(&self, user: Option<&User>) -> Result<Charge> {
        let refusal = |holder: &str, limit: usize| {
            Failure::overloaded(format!(
                "the {holder} has {limit} watches and subscriptions to several partitions; cancel one, or use a topic \
                 with one partition"
            ))
        };
        if self.unshared_streams.used() >= self.limits.unshared_streams {
            return Err(refusal("server", self.limits.unshared_streams));
        }

        let Some(user) = user else { return Ok(self.unshared_streams.charge(1)) };
        if user.unshared_streams.used() >= UNSHARED_STREAMS_MAX {
            return Err(refusal("user", UNSHARED_STREAMS_MAX));
        }
        Ok(user.unshared_streams.charge(1))
    }
}
