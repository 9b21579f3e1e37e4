//! The holder's view of a lock: how long it is guaranteed to be held, and whether its fencing token still identifies
//! this holder.
//!
//! The store only compares revisions, and a cluster that is restored from copies of its data directories reissues
//! revisions. Another holder could then get the same token. No stream survives a restore, so an operation that depends
//! on the token is only sent on a stream that was already open when the token was last [checked](Claim::check).
//!
//! Invariant: the holder measures the TTL from when it sent a write, and the store from when it received the write. The
//! holder therefore considers the lock lost before the store grants it to anyone else.
//!
//! Invariant: a lost lock stays lost, even if a late renewal succeeds.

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

/// Maximum time to sleep before rechecking the clocks. Polling is needed because timers don't advance while the machine
/// is suspended.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// A point in time, recorded on both the monotonic clock and the wall clock. Neither is enough alone: the monotonic
/// clock doesn't advance while the machine is suspended or migrated, and the wall clock can be set back. A forward jump
/// of the wall clock is treated like a suspend.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    monotonic: Instant,
    wall: SystemTime,
}

impl Moment {
    pub(crate) fn now() -> Self {
        Self { monotonic: Instant::now(), wall: SystemTime::now() }
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.monotonic.elapsed().max(self.wall.elapsed().unwrap_or_default())
    }

    /// Sleeps until `time` has elapsed since this moment on either clock.
    pub(crate) async fn until(self, time: Duration) {
        while let Some(left) = time.checked_sub(self.elapsed()).filter(|left| !left.is_zero()) {
            sleep(left.min(POLL_INTERVAL_MAX)).await;
        }
    }
}

/// The client-side state of an acquired lock.
pub(crate) struct Claim {
    pub(crate) name: Bytes,
    pub(crate) token: Revision,
    pub(crate) ttl: Duration,
    value: Bytes,
    /// The send time of the last successful write that set the lock's TTL. `None` once the lock is lost or released.
    renewed: watch::Sender<Option<Moment>>,
    /// The newest stream to a node on which the lock's fencing token is known to be valid. `None` once the client
    /// detects that the cluster was restored, because a restored cluster may issue the same token to another holder.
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

// No caller code runs while a claim is being modified, so it is unwind safe. With tokio's `parking_lot` feature, the
// watch sender would prevent these traits from being derived automatically.
impl UnwindSafe for Claim {}
impl RefUnwindSafe for Claim {}

impl Claim {
    /// Creates the claim for a lock whose fencing token was just received. `sent` is when the write that set the TTL
    /// was sent.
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

    /// Returns how much longer the lock is guaranteed to be held, or `None` if it is lost or released. 1% of the TTL is
    /// reserved as a margin for clock drift.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        let mut left = None;
        // Read the clocks while the value is locked, so that a renewal can't interleave.
        self.renewed.send_if_modified(|renewed| {
            left = renewed.and_then(|sent| (self.ttl - self.ttl / 100).checked_sub(sent.elapsed()));
            left.is_none() && renewed.take().is_some()
        });
        left
    }

    /// Records that a renewal sent at `sent` succeeded.
    pub(crate) fn renew(&self, sent: Moment) {
        // The TTL may have expired before this response arrived, in which case the lock stays lost.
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

    /// Returns the newest stream on which the lock's fencing token may be sent. A stream that was opened later might be
    /// connected to a restored cluster, so the token must be revalidated before it is sent there.
    ///
    /// # Errors
    /// Returns `Conflict` if a cluster restore invalidated the lock.
    pub(crate) fn streams_max(&self) -> Result<StreamOrdinal> {
        lock(&self.checked).ok_or_else(|| {
            let message =
                format!("the lock {} is no longer held: the cluster was restored from a copy", shown(&self.name));
            Error::not_applied(ErrorKind::Conflict, message).with_key(&self.name)
        })
    }

    /// Revalidates the lock's fencing token against `read`, a linearizable read of the lock's key. Marks the lock as
    /// lost if the read shows that the cluster was restored. Otherwise, the token may now be sent on all streams up to
    /// `newest`, the newest stream at the time the read started.
    ///
    /// A lock that merely expired or was deleted passes this check. Sending its token is safe, because the cluster
    /// rejects the token, and it lets a retried write learn its outcome.
    pub(crate) fn check(&self, read: &Read, newest: StreamOrdinal) {
        // There are two signs of a restore: the key has a different value at the token's revision, or the shard hasn't
        // reached that revision.
        let has_other_holder =
            read.entry.as_ref().is_some_and(|held| held.revision == self.token && held.value != self.value);
        let mut checked = lock(&self.checked);
        if has_other_holder || read.revision < self.token {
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

    const HOUR: Duration = Duration::from_hours(1);

    fn claim(sent: Moment) -> Arc<Claim> {
        Arc::new(Claim::new("lock".into(), "me".into(), HOUR, Revision(7), sent))
    }

    #[tokio::test]
    async fn a_suspend_counts_against_the_ttl_and_no_renewal_revives_a_lost_lock() {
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
    fn a_token_is_invalidated_only_if_another_holder_has_it_or_may_get_it() {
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
