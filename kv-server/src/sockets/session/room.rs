//! A socket's subscription to a room: a cursor into the feed's buffer, and no queue.
//!
//! Invariant: the cursor is behind exactly the events that were sent. Each step goes on from it, in the buffer or in the
//! cluster, so a change between the two neither repeats nor skips a message.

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

/// The longest turn of a reader that catches up. It would wait for ever for a message that a restore has taken back.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Reader {
    stream: Stream,
    topic: Topic,
    topic_id: u64,
    feed: FeedHandle,
    cursor: Cursor,
    /// Messages below this offset were gone when the reader began. It must not get them from the buffer.
    shared_from: u64,
    /// The time of the last trouble that the reader need not report.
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
            (_, Some(_)) => return Err(Box::pin(self.own_failure()).await),
        }
        Ok(())
    }

    /// Sends one notification from the buffer. The longer the socket takes to get its turn, the more that carries.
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
        self.stream.report(failure).await;
    }

    /// Reads one batch from the cluster, and sends it.
    async fn catch_up(&mut self) -> Result<()> {
        // The subscriber starts before any turn is taken, so that the rooms of a dead shard hold up no others.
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

        // The server's turn ends before the socket can block.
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

    /// A feed has ended at another place than this reader's. After a restore, the reader's history may be the right one.
    async fn own_failure(&self) -> Failure {
        match self.subscriber().await {
            Err(error) if !error.may_pass() => error.into(),
            _ => Failure::new(ErrorKind::Unavailable, "the room's feed has ended; subscribe from the last position"),
        }
    }

    async fn subscriber(&self) -> kv_client::Result<Subscriber> {
        self.topic.subscribe().from(Position::new(self.topic_id, vec![self.cursor])).await
    }
}

/// Charges a user for a read that a cancel cuts off. The nodes have done its work all the same.
struct CancelledReadGuard<'a>(Option<&'a User>);

impl Drop for CancelledReadGuard<'_> {
    fn drop(&mut self) {
        if let Some(user) = self.0 {
            user.read_bytes.spend(BATCH_BYTES / 2);
        }
    }
}
