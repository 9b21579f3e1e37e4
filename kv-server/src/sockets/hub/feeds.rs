//! Reads each room once, however many sockets follow it.
//!
//! Invariant: a feed never waits for a socket. A socket that falls out of the [buffer](super::buffer) reads the topic
//! by itself.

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

/// A feed outlives its last socket by this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A feed starts where its first socket does, if that is at most so many messages before the end.
const START_LAG_MAX: u64 = 128;
/// A feed reports at most one temporary error in this time.
const ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The name and the id of a topic. A topic that is created anew has another feed.
pub(super) type Room = (String, u64);

/// The shared reader of a room.
pub(crate) struct Feed {
    pub(crate) buffer: RefCell<Buffer>,
    /// The last temporary error, with its time.
    pub(crate) last_error: RefCell<Option<(Instant, Failure)>>,
    /// The error that has ended the feed.
    pub(crate) fatal_error: OnceCell<Failure>,
    /// Wakes the followers when one of the fields above changes.
    pub(crate) changed: Notify,
    followers: Cell<usize>,
    last_follower_left_at: Cell<Instant>,
}

/// A feed with its task, which ends when this is dropped.
pub(super) struct RunningFeed {
    feed: Rc<Feed>,
    task: AbortHandle,
}

impl Drop for RunningFeed {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Keeps a feed running.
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

/// The place of a subscriber in a room, which has only one partition.
pub(crate) fn cursor_of(subscriber: &Subscriber) -> Cursor {
    subscriber.position().cursors()[0]
}

impl Hub {
    /// Joins the feed of a subscriber's room, and starts that feed if need be.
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

        // Another socket may have started the feed meanwhile.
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
                "the server follows {limit} rooms; try again, or at another server"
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

            // A batch can exceed the buffer. The sockets get a turn before it pushes out its own first messages.
            if bytes >= NOTIFICATION_BYTES {
                bytes = 0;
                yield_now().await;
            }
        }
    }

    /// Ends the feeds that nobody needs, and shortens the others if memory is short.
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
