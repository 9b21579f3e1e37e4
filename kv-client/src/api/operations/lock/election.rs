//! Leader elections, built from a lock whose value identifies its holder and a watch on that lock.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};

use super::Lock;
use crate::{
    api::{
        backend::Backend,
        operations::{
            get::Get,
            watch::{Event, Watch, Watching},
        },
    },
    model::{
        error::Result,
        keys::Keys,
        types::{Consistency, Entry},
        value::IntoValue,
    },
};

/// A handle for a leader election, created by [`Client::election`](crate::Client::election).
#[derive(Clone, Debug)]
#[must_use]
pub struct Election {
    backend: Backend,
    name: Bytes,
}

impl Election {
    pub(crate) fn new(backend: Backend, name: &[u8]) -> Self {
        Self { backend, name: Bytes::copy_from_slice(name) }
    }

    /// Campaigns in the election, waiting until this candidate becomes the leader. `value` is published to other
    /// clients, and could be the candidate's address, for example. The candidate remains the leader until its guard is
    /// released, dropped or [lost](crate::LockGuard::lost).
    ///
    /// **Never put the election's key yourself**, even to change the published value. The leader would lose its
    /// leadership, and a put without a time to live makes the key permanent, which blocks every later candidate until
    /// someone deletes the key. Store data that changes under another key, with a [fence](crate::Change::fence).
    ///
    /// # Errors
    /// Same as [`Client::lock`](crate::Client::lock).
    pub fn campaign(&self, value: impl IntoValue) -> Lock {
        Lock::new(self.backend.clone(), &self.name).value(value)
    }

    /// Reads the current leader's value. The entry's revision is the leader's fencing token. Returns `None` if there is
    /// no leader.
    ///
    /// # Errors
    /// Same as [`Client::get`](crate::Client::get).
    pub fn leader(&self) -> Get {
        Get::new(self.backend.clone(), &self.name).consistency(Consistency::Linearizable)
    }

    /// Watches the election. The returned stream yields the current leader first, and then every change of leader.
    ///
    /// # Errors
    /// Same as [`Client::watch`](crate::Client::watch).
    pub async fn observe(&self) -> Result<Leaders> {
        let watching = Watch::new(self.backend.clone(), Keys::key(&self.name)).initial().await?;
        Ok(Leaders { watching, last_item: None, has_seen_key: false })
    }
}

/// A [`Stream`] of an election's successive leaders, created by [`Election::observe`]. Each item has the same form as
/// the result of [`Election::leader`]. See [`Watching`] for the possible errors.
#[must_use = "the watch ends when it is dropped"]
pub struct Leaders {
    watching: Watching,
    /// The last item that the stream yielded, used to suppress duplicates.
    last_item: Option<Option<Entry>>,
    /// Whether the watch has reported the current state of the election's key. Reset when the watch reports
    /// `HistoryLost`.
    has_seen_key: bool,
}

impl fmt::Debug for Leaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leaders").field("watching", &self.watching).finish_non_exhaustive()
    }
}

impl Leaders {
    /// Waits for the next change of leader, and returns the new leader's entry, or `Some(Ok(None))` if the election now
    /// has no leader. This method is cancel safe: dropping the future doesn't lose a change.
    pub async fn next(&mut self) -> Option<Result<Option<Entry>>> {
        StreamExt::next(self).await
    }
}

impl Stream for Leaders {
    type Item = Result<Option<Entry>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(event) = ready!(self.watching.poll_next_unpin(context)?) {
            let leader = match event {
                Event::Put(entry) | Event::Exists(entry) => {
                    Some(Entry { value: entry.value, revision: entry.revision })
                }
                Event::Delete { .. } | Event::Expired { .. } => None,
                Event::Synced if !self.has_seen_key => None,
                Event::HistoryLost => {
                    self.has_seen_key = false;
                    continue;
                }
                Event::Synced | Event::Progress(_) | Event::CatchingUp | Event::CaughtUp => continue,
            };
            self.has_seen_key = true;
            if self.last_item.replace(leader.clone()).as_ref() != Some(&leader) {
                return Poll::Ready(Some(Ok(leader)));
            }
        }
        Poll::Ready(None)
    }
}
