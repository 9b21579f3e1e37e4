//! Watches: the changes of a range of keys, each once and in order.
//!
//! A backend gives a [`Feed`] of news, each with the token behind it: that of a cluster comes from a
//! [follower](crate::net::watch::follower).
//! [`Watching`] gives out the events one by one, and moves its own token behind each.
//!
//! Invariant: the feed is read only when all events of the news before were given out. So a feed that resumes behind its
//! last news neither repeats nor skips an event.

use std::{
    collections::VecDeque,
    fmt,
    future::IntoFuture,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use kv_core::watch::{self, EventKind, News, Start};

use super::Call;
use crate::{
    api::backend::Backend,
    model::{
        error::{Error, ErrorKind, Result},
        keys::Keys,
        operation::{Feed, Subscription},
        types::{KeyEntry, Revision},
        watch_token::WatchToken,
    },
};

/// A watch that has not started yet; made by [`Client::watch`](crate::Client::watch).
#[derive(Clone, Debug)]
#[must_use = "nothing is watched until it is awaited"]
pub struct Watch {
    backend: Backend,
    keys: Keys,
    after: Option<WatchToken>,
    initial: bool,
    keys_only: bool,
    deadline: Option<Duration>,
}

impl Watch {
    pub(crate) fn new(backend: Backend, keys: Keys) -> Self {
        Self { backend, keys, after: None, initial: false, keys_only: false, deadline: None }
    }

    /// Begins with an [`Event::Exists`] for each key that exists, and then [`Event::Synced`]. Ignored with
    /// [`Watch::after`].
    pub fn initial(mut self) -> Self {
        self.initial = true;
        self
    }

    /// Resumes after the token of an earlier watch of the same keys.
    pub fn after(mut self, token: WatchToken) -> Self {
        self.after = Some(token);
        self
    }

    /// Leaves the values out: all entries have an empty one.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// Sets the deadline of the start. The watch itself has none.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn start(self) -> Result<Watching> {
        let range = self.keys.checked()?;
        if range.is_empty() {
            return Err(Error::not_applied(
                ErrorKind::Invalid,
                "the range is empty: its end is not above its beginning",
            ));
        }
        let start = match self.after {
            Some(token) => Start::After(token.decode()?),
            None if self.initial => Start::Initial,
            None => Start::Now,
        };
        let subscription = Subscription { range, start, keys_only: self.keys_only };
        let (position, feed) = self.backend.subscribe(subscription, self.deadline).await?;
        Ok(Watching {
            _backend: self.backend,
            feed: feed.fuse().boxed(),
            position,
            events: VecDeque::new(),
            batch_end_token: None,
        })
    }
}

impl IntoFuture for Watch {
    type Output = Result<Watching>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.start())
    }
}

/// An event of a watch. Its entries have no `ttl`, whether or not the key has a time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The key was written.
    Put(KeyEntry),
    /// The key exists. The watch lists it at its start, or after a loss of history.
    Exists(KeyEntry),
    /// The key was deleted.
    Delete {
        /// The key.
        key: Bytes,
        /// The revision of the delete.
        revision: Revision,
    },
    /// The key's time to live has ended.
    Expired {
        /// The key.
        key: Bytes,
        /// The revision of the expiry.
        revision: Revision,
    },
    /// No key has changed, but the token may be newer. A quiet watch gets this about every 5 seconds.
    Progress(WatchToken),
    /// No replica has the changes behind the watch's place any more. All keys that exist follow, then [`Event::Synced`].
    HistoryLost,
    /// All keys that exist have come. A key that no event has named since the start, or since the loss, is absent.
    Synced,
}

impl From<watch::Event> for Event {
    fn from(event: watch::Event) -> Self {
        let key = event.key.as_bytes().clone();
        let revision = event.revision;
        let entry = |key| KeyEntry { key, value: event.value.as_bytes().clone(), revision, ttl: None };
        match event.kind {
            EventKind::Put => Self::Put(entry(key)),
            EventKind::Exists => Self::Exists(entry(key)),
            EventKind::Delete => Self::Delete { key, revision },
            EventKind::Expired => Self::Expired { key, revision },
        }
    }
}

/// A watch that has started, as a [`Stream`] of events. Dropping it ends the watch.
///
/// It resumes by itself at any node. After about 30 seconds without success it gives an error. If you read it again, it
/// keeps trying, and no event is lost. Only `Invalid` and `Denied` end the stream.
///
/// A watch moves to another node after a failure, or after 15 s of silence. Up to 128 watches share a connection. A
/// watch that has ended counts towards the node's limit for 5 s more.
///
/// A watch that is not read delays nothing else, and holds at most one response and 256 KiB from the network. If it falls
/// behind the cluster's history, it gets [`Event::HistoryLost`].
///
/// Changes of other keys seldom cause that. A node that has just started has only the changes since its last
/// checkpoint.
#[must_use = "the watch ends when it is dropped"]
pub struct Watching {
    /// Keeps the client's map fresh.
    _backend: Backend,
    feed: Feed,
    /// Behind all events that were given out.
    position: watch::WatchToken,
    /// The rest of the last news, and the token behind it.
    events: VecDeque<watch::Event>,
    batch_end_token: Option<watch::WatchToken>,
}

impl Watching {
    /// The next event; `None` after an error that ended the watch. No event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Event>> {
        StreamExt::next(self).await
    }

    /// The token for all events that were given out so far.
    #[must_use]
    pub fn token(&self) -> WatchToken {
        WatchToken::of(&self.position)
    }

    fn next_buffered_event(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        match self.batch_end_token.take_if(|_| self.events.is_empty()) {
            Some(behind) => self.position = behind,
            None => self.position.pass(&event),
        }
        Some(event.into())
    }
}

impl Stream for Watching {
    type Item = Result<Event>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(event) = self.next_buffered_event() {
                return Poll::Ready(Some(Ok(event)));
            }
            let Some((news, behind)) = ready!(self.feed.poll_next_unpin(context)?) else { return Poll::Ready(None) };
            let event = match news {
                News::Events(events) if !events.is_empty() => {
                    self.events = events.into();
                    self.batch_end_token = Some(behind);
                    continue;
                }
                News::Events(_) => Some(Event::Progress(WatchToken::of(&behind))),
                News::HistoryLost => Some(Event::HistoryLost),
                News::Synced => Some(Event::Synced),
                // The feed has resumed.
                News::Started => None,
            };
            self.position = behind;
            if let Some(event) = event {
                return Poll::Ready(Some(Ok(event)));
            }
        }
    }
}

impl fmt::Debug for Watching {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watching").field("token", &self.token()).finish_non_exhaustive()
    }
}
