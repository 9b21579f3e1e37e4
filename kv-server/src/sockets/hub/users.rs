//! Per-user limits, shared by all of a user's sockets on this server.

use std::{rc::Rc, time::Duration};

use super::{
    Hub,
    account::{Account, Charge},
};
use crate::{
    sockets::protocol::failure::{Failure, Result},
    support::rate_bucket::RateBucket,
};

/// The burst allowance of a rate limiter: this much time's worth of its rate can be used in one go.
pub(crate) const BURST: Duration = Duration::from_secs(2);
/// Ratio of a WebSocket user's two bandwidth limits: the user may read this many times as many bytes per second as the
/// user may send. Topic messages that the server reads once for several sockets don't count towards the read limit.
const READ_FACTOR: usize = 16;
/// Maximum number of watches and multi-partition subscriptions per user. Unlike other subscriptions, these can't share
/// one read from the cluster with other sockets. Without this limit, two users could use up the server-wide quota for
/// such streams.
const UNSHARED_STREAMS_MAX: usize = 128;

/// The rate limiters and resource usage of one WebSocket user. Sockets whose access ticket has the `all` permission are
/// exempt from these limits, and have no `User`.
pub(crate) struct User {
    pub(crate) calls: RateBucket,
    sent_bytes: RateBucket,
    pub(crate) read_bytes: RateBucket,
    sockets: Rc<Account>,
    unshared_streams: Rc<Account>,
}

impl User {
    /// Charges a call of `bytes` bytes to the user's rate limits, or rejects it as overloaded if any limit is exceeded.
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

    /// Returns whether the user's subscriptions and watches may read more data under the user's rate limit. These
    /// streams may only use half of the burst allowance, which leaves the rest for other requests.
    pub(crate) fn may_stream(&self) -> bool {
        self.read_bytes.backlog() <= BURST / 2
    }

    /// Returns whether the user's state can be evicted, because the user has no sockets and no usage still counts
    /// against any rate limit. Evicting it earlier would let a user reset the rate limits by reconnecting.
    pub(super) fn is_idle(&self) -> bool {
        self.sockets.used() == 0 && self.rates().iter().all(|(rate, _)| rate.backlog().is_zero())
    }

    fn rates(&self) -> [(&RateBucket, &'static str); 3] {
        [(&self.calls, "calls"), (&self.sent_bytes, "sent bytes"), (&self.read_bytes, "read bytes")]
    }
}

impl Hub {
    /// Counts a new socket against the limits of user `name`, or rejects it if the user is at a limit.
    pub(crate) fn admit_user(&self, name: &str) -> Result<(Rc<User>, Charge)> {
        let limits = &self.limits;
        let mut users = self.users.borrow_mut();
        let user = users.entry(name.to_owned()).or_insert_with(|| {
            Rc::new(User {
                calls: RateBucket::new(limits.user_calls_per_sec, BURST),
                sent_bytes: RateBucket::new(limits.user_bytes_per_sec, BURST),
                read_bytes: RateBucket::new(limits.user_bytes_per_sec.saturating_mul(READ_FACTOR), BURST),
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

    /// Counts a watch or a multi-partition subscription against the server's and the user's limits, or rejects it if
    /// either is reached.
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
