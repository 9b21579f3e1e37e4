//! A holder's knowledge of its lock: until when it is certain, and whether its token still stands for it.
//!
//! The store compares only revisions, and a cluster that starts from copies of its directories gives them again. Another
//! holder may then have the same token. No stream outlives a restore, so an operation that relies on the token is sent
//! only on a stream that was open when the token was last [checked](Claim::check).
//!
//! Invariant: the holder counts the time to live from when it sent a write, and the store from when it took it. So the
//! holder knows of the loss before the store gives the lock to another.
//!
//! Invariant: a lock that was lost stays lost, even if a late renewal succeeds.

use std::{
    fmt,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::link::StreamOrdinal;
use crate::model::{
    error::{Error, ErrorKind, Result, shown},
    poison::lock,
    types::{Read, Revision},
};

/// Timers stand still during a suspend, so a wait looks at the clocks this often.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// A moment by two clocks. The steady one does not count the time for which the machine slept or was moved, and the wall
/// clock may be set back. A wall clock that is set forward looks like a suspend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    steady: Instant,
    wall: SystemTime,
}

impl Moment {
    pub(crate) fn now() -> Self {
        Self { steady: Instant::now(), wall: SystemTime::now() }
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.steady.elapsed().max(self.wall.elapsed().unwrap_or_default())
    }

    /// Waits until this much time has elapsed.
    pub(crate) async fn until(self, time: Duration) {
        while let Some(left) = time.checked_sub(self.elapsed()).filter(|left| !left.is_zero()) {
            sleep(left.min(POLL_INTERVAL_MAX)).await;
        }
    }
}

/// A lock as its holder took it.
pub(crate) struct Claim {
    pub(crate) name: Bytes,
    pub(crate) token: Revision,
    pub(crate) ttl: Duration,
    value: Bytes,
    /// When the last write left that set the time to live; `None` once the lock is lost or released.
    renewed: watch::Sender<Option<Moment>>,
    /// The newest stream on which the token is known to stand for no other holder; `None` once it may.
    checked: Mutex<Option<StreamOrdinal>>,
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claim")
            .field("name", &self.name)
            .field("token", &self.token)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

// No code of a caller runs while a claim changes. With tokio's feature `parking_lot` the sender would hide that.
impl UnwindSafe for Claim {}
impl RefUnwindSafe for Claim {}

impl Claim {
    /// A lock whose time to live was set by a write that left at `sent`, and whose token has just come.
    pub(crate) fn new(name: Bytes, value: Bytes, ttl: Duration, token: Revision, sent: Moment) -> Self {
        Self {
            name,
            token,
            ttl,
            value,
            renewed: watch::Sender::new(Some(sent)),
            checked: Mutex::new(Some(StreamOrdinal::newest())),
        }
    }

    /// The time for which the lock is still certain. A hundredth is left for clocks that run at different rates.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let mut left = None;
        // The clocks are read while the value is locked, so no renewal comes between.
        self.renewed.send_if_modified(|renewed| {
            left = renewed.and_then(|sent| (self.ttl - self.ttl / 100).checked_sub(sent.elapsed()));
            left.is_none() && renewed.take().is_some()
        });
        left
    }

    /// Notes the success of a renewal that left at `sent`.
    pub(crate) fn renew(&self, sent: Moment) {
        // The time may have run out before this answer came. Then the lock stays lost.
        if self.time_left().is_some() {
            self.renewed.send_modify(|renewed| *renewed = renewed.map(|_| sent));
        }
    }

    pub(crate) fn end(&self) {
        self.renewed.send_replace(None);
    }

    /// Completes when the lock is lost or released.
    pub(crate) async fn ended(self: Arc<Self>) {
        let mut changes = self.renewed.subscribe();
        while let Some(left) = self.time_left() {
            let _changed_or_due = tokio::time::timeout(left.min(POLL_INTERVAL_MAX), changes.changed()).await;
        }
    }

    /// The newest stream on which the token may be sent without another check.
    ///
    /// # Errors
    /// `Conflict` if a restore has taken the lock.
    pub(crate) fn streams_max(&self) -> Result<StreamOrdinal> {
        lock(&self.checked).ok_or_else(|| {
            let message =
                format!("the lock {} is no longer held: the cluster was restored from a copy", shown(&self.name));
            Error::not_applied(ErrorKind::Conflict, message).with_key(&self.name)
        })
    }

    /// Takes a linearizable read of the key, which began when `newest` was the newest stream.
    ///
    /// A lock that has merely expired or been deleted passes. The store refuses its token by itself, and can still tell the
    /// outcome of a write that is sent again.
    pub(crate) fn check(&self, read: &Read, newest: StreamOrdinal) {
        // Two things show a restore: the token's revision holds another value, or the shard has not reached that
        // revision.
        let is_anothers =
            read.entry.as_ref().is_some_and(|held| held.revision == self.token && held.value != self.value);
        let mut checked = lock(&self.checked);
        if is_anothers || read.revision < self.token {
            *checked = None;
            self.end();
        } else {
            *checked = checked.map(|known| known.max(newest));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Entry;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn claim(sent: Moment) -> Arc<Claim> {
        Arc::new(Claim::new("lock".into(), "me".into(), HOUR, Revision(7), sent))
    }

    #[tokio::test]
    async fn a_suspend_counts_and_no_renewal_brings_the_lock_back() {
        let now = Moment::now();
        assert!(claim(Moment { wall: now.wall + 2 * HOUR, ..now }).time_left().is_some_and(|left| left < HOUR));
        let before_the_suspend = Moment { wall: now.wall - HOUR, ..now };
        before_the_suspend.until(HOUR / 3).await;
        let slept = claim(before_the_suspend);
        slept.renew(Moment::now());
        assert_eq!(slept.time_left(), None);
        slept.ended().await;
    }

    #[test]
    fn only_a_token_that_another_has_or_may_get_is_void() {
        for (held, shards_revision, is_void) in [
            (Some((7, "me")), 9, false),
            (Some((8, "you")), 9, false),
            (None, 8, false),
            (Some((7, "you")), 9, true),
            (None, 6, true),
        ] {
            let entry = held.map(|(revision, value)| Entry { value: value.into(), revision: Revision(revision) });
            let claim = claim(Moment::now());
            claim.check(&Read { entry, revision: Revision(shards_revision), age: None }, StreamOrdinal::newest());
            assert_eq!((claim.streams_max().is_err(), claim.time_left().is_none()), (is_void, is_void), "{held:?}");
        }
    }
}
