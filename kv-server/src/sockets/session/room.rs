//! A socket's subscription to a room. It has no queue of its own, only a cursor into the shared feed's buffer.
//!
//! Invariant: the cursor is positioned right after the last event that was sent. Every step continues from the cursor,
//! whether it reads the buffer or the cluster, so switching between the two never repeats or skips a message.

use std::{future::poll_fn, time::Duration};

use kv_client::{
    ErrorKind,
    topics::{Cursor, Position, Subscriber, Topic},
};
use tokio::time::{Instant, timeout};

use super::streams::{BATCH_BYTES, Batch, Source, SourceError, Stream};
use crate::sockets::{
    hub::{
        buffer::CursorLocation,
        feeds::{FeedHandle, cursor_of},
        reads::ReadKind,
        users::User,
    },
    protocol::failure::{Failure, Result},
};

/// Timeout for one read with which a lagging topic subscriber catches up from the cluster. Without it, the subscriber
/// would wait forever for a message that was lost when the cluster was restored.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Reader {
    stream: Stream,
    topic: Topic,
    topic_id: u64,
    feed: FeedHandle,
    cursor: Cursor,
    /// The offset of the topic's oldest message when this subscription started. The server's shared message buffer may
    /// still hold older messages, but this subscriber must not receive them.
    shared_from: u64,
    /// The time of the last transient error that this subscriber doesn't need to report to its client. The errors come
    /// from the topic reader that all subscribers share. An error needs no report if the client was already notified,
    /// or if it predates the subscription.
    reported: Option<Instant>,
}

impl Reader {
    pub(super) async fn join(stream: Stream, topic: Topic, subscriber: Subscriber) -> Result<Self> {
        let topic_id = subscriber.position().topic_id();
        let cursor = cursor_of(&subscriber);
        let shared_from = subscriber.stored_at_start()[0].start;
        let feed = stream.caller.hub.follow(&topic, subscriber).await?;
        let reported = feed.last_error.borrow().as_ref().map(|(time, _)| *time);
        Ok(Self { stream, topic, topic_id, feed, cursor, shared_from, reported })
    }

    pub(super) async fn run(mut self) -> Failure {
        loop {
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    async fn step(&mut self) -> Result<()> {
        let place = self.feed.buffer.borrow().locate(self.cursor);
        match (place, self.feed.fatal_error.get()) {
            (CursorLocation::Inside(_), _) if self.cursor.next >= self.shared_from => self.send_buffered().await,
            (CursorLocation::Inside(_) | CursorLocation::Outside, None) => Box::pin(self.catch_up()).await?,
            (CursorLocation::End | CursorLocation::Ahead, None) => self.wait().await,
            (CursorLocation::End, Some(failure)) => return Err(failure.clone()),
            (_, Some(_)) => return Err(Box::pin(self.failure_at_cursor()).await),
        }
        Ok(())
    }

    /// Sends the client one notification with events from the topic's shared buffer. Streams on a socket take turns to
    /// send, and events that arrive during the wait are included in the notification.
    async fn send_buffered(&mut self) {
        let caller = &self.stream.caller;
        let turn = caller.outbox.turn().await;
        {
            let buffer = self.feed.buffer.borrow();
            let CursorLocation::Inside(index) = buffer.locate(self.cursor) else { return };
            if !(buffer.is_large(index) && caller.hub.is_memory_tight()) {
                let (notification, count, behind) = buffer.notification_from(index, &self.stream.id);
                self.cursor = behind;
                return self.stream.send(turn, notification, count);
            }
        }

        drop(turn);
        caller.hub.wait_for_memory().await;
    }

    async fn wait(&mut self) {
        let unreported =
            self.feed.last_error.borrow().as_ref().filter(|(time, _)| Some(*time) != self.reported).cloned();
        let Some((time, failure)) = unreported else { return self.feed.changed.notified().await };
        self.reported = Some(time);
        self.stream.report_transient_error(failure).await;
    }

    /// Reads one batch of messages directly from the cluster and sends it to the client.
    async fn catch_up(&mut self) -> Result<()> {
        // Start the subscriber before acquiring any permits, so that rooms on an unavailable shard don't hold up other
        // rooms.
        let subscriber = match self.subscriber().await {
            Ok(subscriber) => subscriber,
            Err(error) => return self.stream.handle_error(error.into()).await,
        };
        let started = Instant::now();

        let caller = self.stream.caller.clone();
        let _socket_turn = caller.catch_up_turns.acquire().await;
        self.stream.wait_for_quota().await;
        let server_turn = caller.hub.catch_up_turns.acquire().await;
        caller.hub.wait_for_memory().await;
        let reservation = caller.reserve(ReadKind::Page).await;
        if self.feed.last_error.borrow().as_ref().is_some_and(|(time, _)| *time > started) {
            return Ok(());
        }

        // Release the server-wide permit before sending, which may block on the socket.
        let batch = timeout(CATCH_UP_TIMEOUT, reservation.hold_during(self.read_batch(subscriber))).await;
        drop(server_turn);
        match batch {
            Ok(batch) => self.stream.send_batch(batch).await,
            Err(_) => self.stream.handle_error(SourceError::Transient(Failure::timeout())).await,
        }
    }

    async fn read_batch(&mut self, subscriber: Subscriber) -> Batch {
        let caller = &self.stream.caller;
        caller.hub.catch_ups.update(|count| count + 1);
        let mut source = Source::Topic(subscriber);
        let mut reading = CancelledReadGuard(caller.user());
        let batch = poll_fn(|context| self.stream.poll_batch(&mut source, context)).await;
        reading.0.take();

        if let Source::Topic(subscriber) = &source {
            self.cursor = cursor_of(subscriber);
        }
        batch
    }

    /// Determines the error to report to this subscriber after the topic's shared reader failed. The reader's own error
    /// can't be used, because the subscriber is at a different position in the topic. After a restore, for example,
    /// that position may be valid even though the reader's is not.
    async fn failure_at_cursor(&self) -> Failure {
        match self.subscriber().await {
            Err(error) if !error.may_pass() => error.into(),
            _ => Failure::new(ErrorKind::Unavailable, "the room's feed has ended; subscribe from the last position"),
        }
    }

    async fn subscriber(&self) -> kv_client::Result<Subscriber> {
        self.topic.subscribe().from(Position::new(self.topic_id, vec![self.cursor])).await
    }
}

/// A guard that charges the user's read rate limit if a read is cancelled before it completes, since the cluster did
/// the work regardless.
struct CancelledReadGuard<'a>(Option<&'a User>);

impl Drop for CancelledReadGuard<'_> {
    fn drop(&mut self) {
        if let Some(user) = self.0 {
            user.read_bytes.spend(BATCH_BYTES / 2);
        }
    }
}
