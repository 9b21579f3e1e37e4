//! Watches, which deliver every change to a key range exactly once and in order.
//!
//! The backend provides a [`Feed`] of updates (`News`), each paired with the token that resumes after it. For a
//! cluster, the feed comes from a [follower](crate::net::watch::follower). [`Watching`] yields the events one at a time
//! and advances its own token past each event.
//!
//! Invariant: the feed is only polled once all events of the previous update have been yielded. So a feed that resumes
//! after its last update neither repeats nor skips an event.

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
use kv_core::watch::{self, EventKind, News, Start, WatchOptions};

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

/// A request to start a watch, created by [`Client::watch`](crate::Client::watch).
#[derive(Clone, Debug)]
#[must_use = "nothing is watched until it is awaited"]
pub struct Watch {
    backend: Backend,
    keys: Keys,
    after: Option<WatchToken>,
    initial: bool,
    options: WatchOptions,
    deadline: Option<Duration>,
}

impl Watch {
    pub(crate) fn new(backend: Backend, keys: Keys) -> Self {
        Self { backend, keys, after: None, initial: false, options: WatchOptions::default(), deadline: None }
    }

    /// Starts the watch with an [`Event::Exists`] for each existing key, followed by [`Event::Synced`]. This option is
    /// ignored if [`Watch::after`] is set.
    pub fn initial(mut self) -> Self {
        self.initial = true;
        self
    }

    /// Resumes from `token`, which must come from an earlier watch of the same keys.
    pub fn after(mut self, token: WatchToken) -> Self {
        self.after = Some(token);
        self
    }

    /// Omits values from events. Every entry has an empty value.
    pub fn keys_only(mut self) -> Self {
        self.options.keys_only = true;
        self
    }

    /// Lets the watch catch up if its position has left the nodes' in-memory history, for example after a restart of
    /// the cluster. It then receives the latest change of each changed key between [`Event::CatchingUp`] and
    /// [`Event::CaughtUp`], instead of [`Event::HistoryLost`] and a listing of all keys.
    ///
    /// By default, a watch can catch up on the last 24 hours, unless a shard deletes more keys than the cluster setting
    /// `catch-up-bytes` allows for. `HistoryLost` remains possible beyond that time, after a recovery or a restore,
    /// during the initial listing, and if a watched topic or blob had deletes. The token doesn't record this option, so
    /// set it again when resuming.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let kv = kv_client::testing::MemoryKv::new();
    /// # let client = kv.client();
    /// use kv_client::Event;
    ///
    /// let saved = client.watch_prefix("doc/").await?.token();
    /// client.put("doc/1", "draft").await?;
    /// client.put("doc/1", "final").await?;
    /// kv.forget_history();
    ///
    /// let mut watching = client.watch_prefix("doc/").after(saved).catch_up().await?;
    /// assert_eq!(watching.next().await.transpose()?, Some(Event::CatchingUp));
    /// assert!(matches!(watching.next().await, Some(Ok(Event::Put(entry))) if entry.value == "final"));
    /// assert_eq!(watching.next().await.transpose()?, Some(Event::CaughtUp));
    /// # Ok(()) }
    /// ```
    pub fn catch_up(mut self) -> Self {
        self.options.catch_up = true;
        self
    }

    /// Sets the deadline for starting the watch. A running watch has no deadline. Starting thousands of watches at the
    /// same time takes several seconds, so give them a longer deadline.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    async fn start(self) -> Result<Watching> {
        let range = self.keys.checked()?;
        if range.is_empty() {
            return Err(Error::not_applied(
                ErrorKind::Invalid,
                "the range is empty: its end is not greater than its start",
            ));
        }
        let start = match self.after {
            Some(token) => Start::After(token.decode()?),
            None if self.initial => Start::Initial,
            None => Start::Now,
        };
        let subscription = Subscription { range, start, options: self.options };
        let (position, feed) = self.backend.subscribe(subscription, self.deadline).await?;
        Ok(Watching {
            backend: self.backend,
            feed: feed.fuse().boxed(),
            position,
            events: VecDeque::new(),
            batch_end_token: None,
            is_catching_up: false,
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

/// An event delivered by a watch. Entries in events never have `ttl` set, even if the key has a time to live.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A key was created or overwritten.
    Put(KeyEntry),
    /// An existing key, reported in the listing at the start of the watch or after [`Event::HistoryLost`].
    Exists(KeyEntry),
    /// A key was deleted.
    Delete {
        /// The deleted key.
        key: Bytes,
        /// The revision at which the key was deleted.
        revision: Revision,
    },
    /// A key was removed because its time to live elapsed.
    Expired {
        /// The expired key.
        key: Bytes,
        /// The revision at which the key expired.
        revision: Revision,
    },
    /// No watched key changed, but the resume token may have advanced. An idle watch receives this event about every 5
    /// seconds.
    Progress(WatchToken),
    /// The watch missed changes that no replica retains any more. It recovers by listing all existing keys again,
    /// followed by [`Event::Synced`]. This also ends a catch-up.
    ///
    /// If the latest change of each key is enough, set [`Watch::catch_up`], which usually avoids the listing.
    HistoryLost,
    /// The listing of existing keys is complete. Any key that has not appeared in an event since the watch started (or
    /// since the last [`Event::HistoryLost`]) doesn't exist.
    Synced,
    /// The watch's position has left the in-memory history, and [`Watch::catch_up`] is set. Until [`Event::CaughtUp`],
    /// each changed key arrives with its latest put, delete or expiry, and earlier changes may be omitted.
    ///
    /// A key never goes backwards, but an event may be repeated, and a delete may name a key that the watch never
    /// reported. A watch that resumes from a token saved during a catch-up starts with this event.
    CatchingUp,
    /// The catch-up is complete, and every change is delivered again. This doesn't mean that all shards are current:
    /// another shard may start a new catch-up.
    CaughtUp,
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

/// A running watch, as a [`Stream`] of events. Dropping it cancels the watch.
///
/// The watch automatically fails over to another node after an error, or after 15 s without a response. If it can't
/// resume on any node for about 30 seconds, the stream yields an error. Polling the stream again continues the retries,
/// and no event is lost. Only `Invalid` and `Denied` errors terminate the stream.
///
/// Up to 128 watches share one connection. After a watch ends, it counts towards the node's limit on open watches for
/// another 5 s.
///
/// A watch that isn't being read doesn't block anything else, and buffers at most one response plus 256 KiB of network
/// data. If it falls behind the change history that the cluster retains, it receives [`Event::HistoryLost`], unless
/// it can [catch up](Watch::catch_up). Changes to unwatched keys rarely cause this. A node that just started only
/// retains the changes since its last checkpoint.
#[must_use = "the watch ends when it is dropped"]
pub struct Watching {
    /// Has the prefix to remove from the keys, and keeps the client's shard map refreshed while the watch runs.
    backend: Backend,
    feed: Feed,
    /// The resume token just after the last event yielded to the caller.
    position: watch::WatchToken,
    /// Events of the current batch that haven't been yielded yet. `batch_end_token` is the resume token after the last
    /// of them.
    events: VecDeque<watch::Event>,
    batch_end_token: Option<watch::WatchToken>,
    /// Whether `CatchingUp` was yielded and the catch-up hasn't ended yet.
    is_catching_up: bool,
}

impl Watching {
    /// Waits for the next event. Returns `None` once a fatal error has terminated the watch. This is cancel safe: no
    /// event is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Event>> {
        StreamExt::next(self).await
    }

    /// Returns a token for resuming the watch after all events yielded so far.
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
        let mut event = event.into();
        if let Event::Put(KeyEntry { key, .. })
        | Event::Exists(KeyEntry { key, .. })
        | Event::Delete { key, .. }
        | Event::Expired { key, .. } = &mut event
        {
            *key = self.backend.prefix.strip(std::mem::take(key));
        }
        Some(event)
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
            if matches!(news, News::CaughtUp | News::HistoryLost) {
                self.is_catching_up = false;
            }
            let event = match news {
                News::Events(events) if !events.is_empty() => {
                    self.events = events.into();
                    self.batch_end_token = Some(behind);
                    continue;
                }
                News::Events(_) => Some(Event::Progress(WatchToken::of(&behind))),
                News::HistoryLost => Some(Event::HistoryLost),
                News::Synced => Some(Event::Synced),
                // The feed repeats this marker if it fails over to another node during a catch-up.
                News::CatchingUp => (!std::mem::replace(&mut self.is_catching_up, true)).then_some(Event::CatchingUp),
                News::CaughtUp => Some(Event::CaughtUp),
                // The feed resumed, which isn't reported to the caller.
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
