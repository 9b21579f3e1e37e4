//! Feeds, which read each room from the cluster once, no matter how many sockets subscribe to it.
//!
//! Invariant: a feed never waits for a socket. A socket that falls behind the [buffer](super::buffer) reads the topic
//! directly.

use std::{
    cell::{Cell, OnceCell, RefCell},
    ops::Deref,
    rc::Rc,
    time::Duration,
};

use kv_client::topics::{Cursor, Subscriber, Topic};
use tokio::{
    sync::Notify,
    task::{AbortHandle, spawn_local, yield_now},
    time::Instant,
};

use super::{Hub, buffer::Buffer};
use crate::sockets::protocol::{
    events::{self, NOTIFICATION_BYTES},
    failure::{Failure, Result},
};

/// How long the shared reader (feed) of a single-partition topic keeps running after its last subscriber leaves.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of messages behind the end of a topic at which a new shared reader (feed) may start. The feed starts
/// at its first subscriber's position if that is within this limit, and at the end of the topic if not.
const START_LAG_MAX: u64 = 128;
/// Minimum interval between two transient errors that a topic's shared reader (feed) reports to its subscribers.
const ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Identifies a room (a single-partition topic) by the topic's name and id. A topic that is deleted and recreated has a
/// new id, and so counts as a different room.
pub(super) type Room = (String, u64);

/// The shared reader of a room (a single-partition topic), which buffers recent events for all subscribed WebSockets.
pub(crate) struct Feed {
    pub(crate) buffer: RefCell<Buffer>,
    /// The most recently reported transient error, and when it occurred.
    pub(crate) last_error: RefCell<Option<(Instant, Failure)>>,
    /// The error that terminated this shared topic reader, if any.
    pub(crate) fatal_error: OnceCell<Failure>,
    /// Wakes the subscribed sockets when `buffer`, `last_error` or `fatal_error` changes.
    pub(crate) changed: Notify,
    followers: Cell<usize>,
    last_follower_left_at: Cell<Instant>,
}

/// A topic's shared reader (feed), and the task that fills its event buffer. The task is aborted on drop.
pub(super) struct RunningFeed {
    feed: Rc<Feed>,
    task: AbortHandle,
}

impl Drop for RunningFeed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A subscriber's reference to a topic's shared reader (feed). The feed is not evicted as idle while a handle exists.
pub(crate) struct FeedHandle(Rc<Feed>);

impl FeedHandle {
    fn of(feed: &Rc<Feed>) -> Self {
        feed.followers.update(|count| count + 1);
        Self(feed.clone())
    }
}

impl Deref for FeedHandle {
    type Target = Feed;

    fn deref(&self) -> &Feed {
        &self.0
    }
}

impl Drop for FeedHandle {
    fn drop(&mut self) {
        self.followers.update(|count| count - 1);
        self.last_follower_left_at.set(Instant::now());
    }
}

/// Returns a subscriber's cursor in a topic that has only one partition.
pub(crate) fn cursor_of(subscriber: &Subscriber) -> Cursor {
    subscriber.position().cursors()[0]
}

impl Hub {
    /// Returns a handle to the shared reader (feed) of a single-partition topic, starting the reader if necessary.
    pub(crate) async fn follow(self: &Rc<Self>, topic: &Topic, mut subscriber: Subscriber) -> Result<FeedHandle> {
        let topic_id = subscriber.position().topic_id();
        let room = (topic.name().to_owned(), topic_id);
        if let Some(follower) = self.join(&room) {
            return Ok(follower);
        }

        let behind = subscriber.stored_at_start()[0].end.saturating_sub(cursor_of(&subscriber).next);
        if behind > START_LAG_MAX {
            let at_end = topic.subscribe().await?;
            if at_end.position().topic_id() == topic_id {
                subscriber = at_end;
            }
        }

        // Another socket may have started the feed in the meantime.
        match self.join(&room) {
            Some(follower) => Ok(follower),
            None => self.start_feed(room, subscriber),
        }
    }

    fn join(&self, room: &Room) -> Option<FeedHandle> {
        let feeds = self.feeds.borrow();
        let feed = &feeds.get(room)?.feed;
        feed.fatal_error.get().is_none().then(|| FeedHandle::of(feed))
    }

    fn start_feed(self: &Rc<Self>, room: Room, subscriber: Subscriber) -> Result<FeedHandle> {
        let limit = self.limits.feeds;
        let is_at_limit = || self.feeds.borrow().len() >= limit;
        if is_at_limit() {
            self.end_feeds_idle_for(Duration::ZERO);
        }
        if is_at_limit() {
            return Err(Failure::overloaded(format!(
                "the server is at its limit of {limit} rooms; try again, or use another server"
            )));
        }

        let feed = Rc::new(Feed {
            buffer: RefCell::new(Buffer::new(cursor_of(&subscriber), self.feed_memory.charge(0))),
            last_error: RefCell::new(None),
            fatal_error: OnceCell::new(),
            changed: Notify::new(),
            followers: Cell::new(0),
            last_follower_left_at: Cell::new(Instant::now()),
        });
        let follower = FeedHandle::of(&feed);
        let task = spawn_local(self.clone().fill(feed.clone(), subscriber)).abort_handle();
        self.feeds.borrow_mut().insert(room, RunningFeed { feed, task });
        Ok(follower)
    }

    async fn fill(self: Rc<Self>, feed: Rc<Feed>, mut subscriber: Subscriber) {
        let mut bytes = 0;
        while let Some(next) = subscriber.next().await {
            match next {
                Ok(received) => {
                    let event = events::of_topic(&received, subscriber.position());
                    bytes += event.len();
                    feed.buffer.borrow_mut().push(event, cursor_of(&subscriber), self.feed_share());
                }
                Err(error) if error.may_pass() => {
                    let mut last_error = feed.last_error.borrow_mut();
                    if last_error.as_ref().is_some_and(|(time, _)| time.elapsed() < ERROR_REPORT_INTERVAL) {
                        continue;
                    }
                    self.log_error("a room can't be read", &error);
                    *last_error = Some((Instant::now(), error.into()));
                }
                Err(error) => _ = feed.fatal_error.set(error.into()),
            }
            feed.changed.notify_waiters();

            // A batch can be larger than the buffer. Yield so that the sockets can read its first messages before they
            // are evicted.
            if bytes >= NOTIFICATION_BYTES {
                bytes = 0;
                yield_now().await;
            }
        }
    }

    /// Stops idle and failed feeds, and shrinks the buffers of the remaining feeds under memory pressure.
    pub(super) fn evict_and_shrink_feeds(&self) {
        self.end_feeds_idle_for(IDLE_TIMEOUT);
        if let Some(share) = self.feed_share() {
            self.feeds.borrow().values().for_each(|running| running.feed.buffer.borrow_mut().shrink_to(share));
        }
    }

    fn end_feeds_idle_for(&self, time: Duration) {
        self.feeds.borrow_mut().retain(|_, RunningFeed { feed, .. }| {
            let is_needed = feed.followers.get() > 0 || feed.last_follower_left_at.get().elapsed() < time;
            is_needed && feed.fatal_error.get().is_none()
        });
    }
}
