//! Opens and cancels subscriptions and watches, and sends the events that a socket reads directly from the cluster.
//!
//! Invariant: a stream's events are only sent after the response that opens it, and never after the response that
//! cancels it.

use std::{
    future::poll_fn,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{StreamExt, future::LocalBoxFuture};
use kv_client::{ErrorKind, Watching, topics::Subscriber};
use serde_json::{Value, json};
use tokio::{
    select,
    sync::{Notify, SemaphorePermit},
    time::{sleep, timeout},
};
use tokio_websockets::Message;

use super::{Job, caller::Caller};
use crate::sockets::{
    hub::{account::Charge, reads::ReadKind, users::User},
    protocol::{
        Id, events,
        failure::{Failure, Result},
        object::Object,
        params::Params,
    },
};

/// Size limit of a batch of events in bytes. The batch ends with the event that reaches the limit.
pub(super) const BATCH_BYTES: usize = 2 * 1024 * 1024;
/// Minimum number of bytes that an event is charged against its user's read rate, because every event costs the cluster
/// a read.
const EVENT_BYTES_MIN: usize = 512;
/// Approximate interval at which a throttled stream checks whether it may read again.
const QUOTA_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a stream backs off after a transient error.
const ERROR_BACKOFF: Duration = Duration::from_secs(1);

/// A future that opens a subscription or a watch.
pub(super) type OpenStreamFuture = LocalBoxFuture<'static, Result<OpenedStream>>;

pub(super) struct OpenedStream {
    pub(super) answer: Object,
    /// A future that sends the stream's events and resolves to the error that terminates the stream.
    pub(super) events: LocalBoxFuture<'static, Failure>,
}

/// Registers a new subscription or watch under the call's `id`, and returns the future that runs it. `method` parses
/// `params` and opens the stream. Fails if the id is in use or the socket is at its stream limit.
pub(super) fn open(
    caller: &Rc<Caller>,
    id: &Id,
    mut params: Params,
    time: Duration,
    method: fn(Stream, &mut Params, Duration) -> Result<OpenStreamFuture>,
) -> Result<Job> {
    let stream = Stream { caller: caller.clone(), id: id.clone() };
    let opening = method(stream.clone(), &mut params, time)?;
    params.finish()?;

    let mut streams = caller.streams.borrow_mut();
    if streams.contains_key(id) {
        return Err(Failure::invalid("an open stream has this id; give each call a new one"));
    }
    if streams.len() >= caller.limits.streams {
        return Err(Failure::overloaded(format!("the socket has {} streams; cancel one", streams.len())));
    }

    let cancelled = Rc::new(Notify::new());
    streams.insert(id.clone(), cancelled.clone());
    let unanswered = caller.unanswered.charge(1);
    let opening = Box::pin(async move {
        let _unanswered = unanswered;
        timeout(time, opening).await.unwrap_or_else(|_| Err(Failure::timeout()))
    });
    Ok(Box::pin(stream.run(opening, cancelled)))
}

pub(super) fn cancel(caller: &Caller, mut params: Params) -> Result<Value> {
    let id = Id::read(&mut params, "stream")?;
    params.finish()?;
    if let Some(cancelled) = caller.streams.borrow_mut().remove(&id) {
        cancelled.notify_one();
    }
    Ok(json!({}))
}

/// A subscription or watch on a socket, identified by the id of the call that opened it.
#[derive(Clone)]
pub(super) struct Stream {
    pub(super) caller: Rc<Caller>,
    pub(super) id: Id,
}

impl Stream {
    async fn run(self, opening: OpenStreamFuture, cancelled: Rc<Notify>) {
        let Self { caller, id } = &self;
        let _counted = caller.hub.streams.charge(1);
        let mut is_answered = false;
        let sending = async {
            match opening.await {
                Ok(opened) => {
                    caller.answer(id, Ok(opened.answer.into()));
                    is_answered = true;
                    opened.events.await
                }
                Err(failure) => failure,
            }
        };

        let failure = select! {
            biased;
            () = cancelled.notified() => None,
            failure = sending => Some(failure),
        };

        // A cancellation has already released the id, and a new stream may be using it by now.
        if failure.is_some() {
            caller.streams.borrow_mut().remove(id);
        }
        if !is_answered {
            caller.answer(id, Err(failure.unwrap_or_else(|| Failure::invalid("the stream was cancelled"))));
        } else if let Some(failure) = failure {
            caller.outbox.push(Message::text(self.notification(&[events::failed(&caller.redact(failure))]).0));
        }
    }

    /// Forwards events to the client from a watch or subscription that only this socket reads. Runs until a fatal error
    /// occurs, and returns that error.
    pub(super) async fn forward(self, mut source: Source, _place: Charge) -> Failure {
        loop {
            self.wait_for_quota().await;

            let has_backlog = source.has_backlog();

            // Other streams may use up the quota while this one is waiting for an event.
            let reading = poll_fn(|context| match self.may_read() {
                true => self.poll_batch(&mut source, context).map(Some),
                false => Poll::Ready(None),
            });
            let batch = if has_backlog {
                Box::pin(async { self.caller.reserve(ReadKind::Page).await.hold_during(reading).await }).await
            } else {
                reading.await
            };
            if let Some(batch) = batch
                && let Err(failure) = self.send_batch(batch).await
            {
                return failure;
            }
        }
    }

    /// Returns whether this subscription or watch may read another batch of events from the cluster. It may not if the
    /// server's memory budget is used up, if the socket has too many unsent events, or if the user is over the read
    /// rate limit.
    fn may_read(&self) -> bool {
        let caller = &self.caller;
        let has_capacity = caller.batch_memory.used() < caller.limits.batches * BATCH_BYTES / 2;
        has_capacity && !caller.hub.is_memory_full() && caller.user().is_none_or(User::may_stream)
    }

    pub(super) async fn wait_for_quota(&self) {
        while !self.may_read() {
            sleep(QUOTA_POLL_INTERVAL.mul_f64(0.5 + fastrand::f64())).await;
        }
    }

    /// Takes all available events from `source`, up to `BATCH_BYTES`. Draining the source keeps the memory accounting
    /// accurate, because events only count against the server's memory budget once they are taken.
    pub(super) fn poll_batch(&self, source: &mut Source, context: &mut Context<'_>) -> Poll<Batch> {
        let mut batch = Batch { events: Vec::new(), bytes: self.caller.batch_memory.charge(0), interruption: None };
        while batch.interruption.is_none() && batch.bytes.amount() < BATCH_BYTES {
            match source.poll_event(context) {
                Poll::Ready(Ok(event)) => {
                    batch.bytes.add(event.len().max(EVENT_BYTES_MIN));
                    batch.events.push(event);
                }
                Poll::Ready(Err(interruption)) => batch.interruption = Some(interruption),
                Poll::Pending if batch.events.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }

        if let Some(user) = self.caller.user() {
            user.read_bytes.spend(batch.bytes.amount());
        }
        Poll::Ready(batch)
    }

    /// Sends a batch of events to the client. Fails if the batch ends with a fatal error.
    pub(super) async fn send_batch(&self, batch: Batch) -> Result<()> {
        let mut unsent = &batch.events[..];
        while !unsent.is_empty() {
            let turn = self.caller.outbox.turn().await;
            let (notification, count) = self.notification(unsent);
            self.send(turn, notification, count);
            unsent = &unsent[count..];
        }

        match batch.interruption {
            Some(interruption) => self.handle_error(interruption).await,
            None => Ok(()),
        }
    }

    /// Reports a transient error to the client and backs off, or returns a fatal error.
    pub(super) async fn handle_error(&self, interruption: SourceError) -> Result<()> {
        match interruption {
            SourceError::Transient(failure) => self.report_transient_error(failure).await,
            SourceError::Fatal(failure) => return Err(failure),
        }
        sleep(ERROR_BACKOFF).await;
        Ok(())
    }

    /// Sends the client a notification about a transient error.
    pub(super) async fn report_transient_error(&self, failure: Failure) {
        let turn = self.caller.outbox.turn().await;
        let (notification, count) = self.notification(&[events::transient_error(&self.caller.redact(failure))]);
        self.send(turn, notification, count);
    }

    pub(super) fn send(&self, turn: SemaphorePermit<'_>, notification: String, events: usize) {
        self.caller.hub.events.update(|count| count + events as u64);
        self.caller.outbox.push_events(turn, notification);
    }

    fn notification(&self, events: &[Box<str>]) -> (String, usize) {
        events::pack(&self.id, events.iter().map(|event| &**event))
    }
}

/// A batch of subscription or watch events that was read from the cluster for one socket. If an error ended the batch,
/// it is included.
pub(super) struct Batch {
    events: Vec<Box<str>>,
    bytes: Charge,
    interruption: Option<SourceError>,
}

/// An error from reading a subscription or watch from the cluster.
pub(super) enum SourceError {
    /// A temporary error, after which the source keeps producing events.
    Transient(Failure),
    Fatal(Failure),
}

impl From<kv_client::Error> for SourceError {
    fn from(error: kv_client::Error) -> Self {
        if error.may_pass() { Self::Transient(error.into()) } else { Self::Fatal(error.into()) }
    }
}

/// A source of events from the cluster: a topic subscription or a key watch.
pub(super) enum Source {
    Topic(Subscriber),
    Watch { watching: Box<Watching>, keys_only: bool },
}

impl Source {
    /// Returns whether this is a topic subscription that is still reading the messages that existed when it was opened.
    /// Only such a source reserves memory for its reads. Any other source mostly waits for new events, and must not
    /// hold a reservation while it waits.
    fn has_backlog(&self) -> bool {
        let Self::Topic(subscriber) = self else { return false };
        let mut partitions = subscriber.position().cursors().iter().zip(subscriber.stored_at_start());
        partitions.any(|(cursor, stored)| cursor.next < stored.end)
    }

    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<std::result::Result<Box<str>, SourceError>> {
        let event = match self {
            Self::Topic(subscriber) => {
                let received = ready!(subscriber.poll_next_unpin(context)).transpose()?;
                received.map(|received| events::of_topic(&received, subscriber.position()))
            }
            Self::Watch { watching, keys_only } => {
                let event = ready!(watching.poll_next_unpin(context)).transpose()?;
                event.map(|event| events::of_watch(&event, &watching.token(), *keys_only))
            }
        };
        let ended = || SourceError::Fatal(Failure::new(ErrorKind::Unavailable, "the stream has ended; open it again"));
        Poll::Ready(event.ok_or_else(ended))
    }
}
