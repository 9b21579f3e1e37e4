//! Elections: a lock whose value names its holder, and a watch of it.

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

/// An election; made by [`Client::election`](crate::Client::election).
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

    /// Waits until this candidate leads. Others see `value`, such as its address. It leads until its guard is released,
    /// dropped or [lost](crate::LockGuard::lost).
    ///
    /// # Errors
    /// As [`Client::lock`](crate::Client::lock).
    pub fn campaign(&self, value: impl IntoValue) -> Lock {
        Lock::new(self.backend.clone(), &self.name).value(value)
    }

    /// Reads the leader's value, with its token as the revision. Returns `None` if there is no leader.
    ///
    /// # Errors
    /// As [`Client::get`](crate::Client::get).
    pub fn leader(&self) -> Get {
        Get::new(self.backend.clone(), &self.name).consistency(Consistency::Linearizable)
    }

    /// Follows the election: first the present leader, then each change.
    ///
    /// # Errors
    /// As [`Client::watch`](crate::Client::watch).
    pub async fn observe(&self) -> Result<Leaders> {
        let watching = Watch::new(self.backend.clone(), Keys::key(&self.name)).initial().await?;
        Ok(Leaders { watching, last_item: None, has_seen_key: false })
    }
}

/// The leaders of an election, as a [`Stream`]; made by [`Election::observe`]. An item is what [`Election::leader`] returns.
/// Errors are those of [`Watching`].
#[must_use = "the watch ends when it is dropped"]
pub struct Leaders {
    watching: Watching,
    /// The last item.
    last_item: Option<Option<Entry>>,
    /// Whether an event has named the key since the start, or since a loss of history.
    has_seen_key: bool,
}

impl fmt::Debug for Leaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leaders").field("watching", &self.watching).finish_non_exhaustive()
    }
}

impl Leaders {
    /// The next leader, or `Ok(None)` for a time without one. No change is lost if the future is dropped.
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
                Event::Synced | Event::Progress(_) => continue,
            };
            self.has_seen_key = true;
            if self.last_item.replace(leader.clone()).as_ref() != Some(&leader) {
                return Poll::Ready(Some(Ok(leader)));
            }
        }
        Poll::Ready(None)
    }
}
