//! The queue of events waiting for the next turn of a node's event loop.
//!
//! The event loop's tasks, the WAL thread and the checkpoint thread push events, and each turn drains them. Ordering
//! and admission control are implemented by the core's inbox, so that the simulator runs the same code. This module
//! adds locking and wakeups: the event loop waits for input, and peer connections wait for capacity.
//!
//! Polls from this node's watches have a separate queue, which is bounded by the watch limit. All watches may poll at
//! the same time, and they must not crowd out other requests.

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_core::{
    bootstrap::Admittance,
    error::{Error, ErrorKind},
    inbox,
    io::{Answer, Input, Operation, Request},
    types::{ClusterId, Incarnation, NodeId, Time},
};
use tokio::sync::{Notify, oneshot};

use crate::{
    convert::FromPeer,
    net::replies::{mailbox::Poll, response_stream::ReplyTo},
    support::{
        clock,
        locks::lock,
        stop::{StopSignal, stopping},
    },
    telemetry::status::Report,
};

/// Maximum number of watch polls processed in one event loop turn. The rest wait for the next turn.
const TURN_POLLS_MAX: usize = 1_024;
/// Timeout for the event loop to respond to a status request.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The retry delay that an overloaded node suggests to clients, in milliseconds.
const RETRY_MILLIS: u64 = 50;

/// An event for the node's event loop to process.
pub(crate) enum Event {
    /// An input that is passed directly to the core.
    Input(Input),
    /// A client request, with its reply destination and arrival time. The request gets its id when the event loop
    /// dequeues it.
    Request(ReplyTo, Request, Time),
    /// A client request that was queued for too long and must be rejected.
    Expired(ReplyTo, Request, Time),
    /// A message from a peer whose handshake was accepted.
    Peer(NodeId, FromPeer),
    /// The cluster accepted this node's join request.
    Admitted(Box<Admittance>),
    /// A member of the given cluster sent a handshake to this node, which has no cluster yet.
    MemberHandshake(ClusterId),
    /// An operator's request to create the cluster. See [`Inbox::init`].
    Init(Option<Incarnation>, oneshot::Sender<Option<Incarnation>>),
    /// A request for the node's status report.
    Status(oneshot::Sender<Report>),
}

impl Event {
    /// Returns the event's approximate memory usage in bytes. Most messages are small and need little more than the
    /// event itself.
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.payload_bytes()
    }

    fn payload_bytes(&self) -> usize {
        match self {
            Self::Peer(_, FromPeer::Node(message)) => message.estimated_bytes(),
            Self::Peer(_, FromPeer::Bootstrap(_)) => 1_024,
            Self::Request(_, request, _) => request.operation.bytes(),
            _ => 0,
        }
    }
}

/// The thread-safe queue of events waiting for a node's event loop.
#[derive(Default)]
pub(crate) struct Inbox {
    queue: Mutex<inbox::Inbox<Event>>,
    polls: Mutex<VecDeque<Box<Poll>>>,
    /// Wakes the event loop when an event is added.
    event_added: Notify,
    /// Wakes blocked peer connections when the queue has capacity for peer messages again.
    capacity_freed: Notify,
    is_stopping: AtomicBool,
    activity: AtomicU64,
}

impl Inbox {
    /// Creates an empty inbox with the given limits.
    pub(crate) fn new(limits: inbox::Limits) -> Self {
        Self { queue: Mutex::new(inbox::Inbox::new(limits)), ..Self::default() }
    }

    /// Enqueues an internal or infrequent event. These events bypass the limits and are never rejected.
    pub(crate) fn push(&self, event: Event) {
        lock(&self.queue).push(event);
        self.event_added.notify_one();
    }

    /// Enqueues either all of the requests or none of them.
    ///
    /// # Errors
    /// Returns the requests if the queue is full.
    pub(crate) fn push_requests<R>(&self, asked: R) -> Result<(), R>
    where
        R: AsRef<[(ReplyTo, Request)]> + IntoIterator<Item = (ReplyTo, Request)>,
    {
        if asked.as_ref().is_empty() {
            return Ok(());
        }
        let is_poll =
            |request: &Request| matches!(request.operation, Operation::Changes(_) | Operation::AwaitMessages(_));
        self.record_activity(asked.as_ref().iter().filter(|(_, request)| !is_poll(request)).count());

        let mut queue = lock(&self.queue);
        if !queue.has_capacity_for_requests(asked.as_ref().len()) {
            return Err(asked);
        }
        let now = clock::now();
        for (reply_to, request) in asked {
            let deadline = request.deadline;
            let event = Event::Request(reply_to, request, now);
            queue.push_request(now, deadline, event.bytes(), event);
        }
        drop(queue);
        self.event_added.notify_one();
        Ok(())
    }

    /// Returns how many requests the node has received, which shows whether it is busy. Long polls don't count, because
    /// idle clients send them too. WAL records do, because they are all that a follower sees of its leader's requests.
    pub(crate) fn activity(&self) -> u64 {
        self.activity.load(Ordering::Relaxed)
    }

    /// Adds `count` requests or WAL records to the node's [activity](Self::activity).
    pub(crate) fn record_activity(&self, count: usize) {
        self.activity.fetch_add(count as u64, Ordering::Relaxed);
    }

    /// Enqueues a request and waits for its result. Dropping the future does not cancel the request.
    pub(crate) async fn call(&self, request: Request) -> Result<Answer, Error> {
        let (answer, answered) = oneshot::channel();
        if self.push_requests([(ReplyTo::Call(answer), request)]).is_err() {
            return Err(self.overloaded());
        }
        answered
            .await
            .unwrap_or_else(|_| Err(Error::unknown(ErrorKind::NoQuorum, "the node stopped before it responded")))
    }

    /// Requests a status report from the event loop.
    ///
    /// # Errors
    /// Fails if the event loop doesn't respond within two seconds.
    pub(crate) async fn report(&self, stop: &StopSignal) -> Result<Report, Error> {
        let (asked, answered) = oneshot::channel();
        self.push(Event::Status(asked));
        match tokio::time::timeout(REPORT_TIMEOUT, answered).await {
            Ok(Ok(report)) => Ok(report),
            _ if stop.ending().is_some() => Err(stopping()),
            _ => Err(Error::not_applied(ErrorKind::Timeout, "the node is too busy to report its status")),
        }
    }

    /// Asks the node to create its cluster, if `token` is given. Returns the token that the node accepted when the request
    /// arrived, or `None` if it accepted none or didn't respond in time.
    pub(crate) async fn init(&self, token: Option<Incarnation>) -> Option<Incarnation> {
        let (asked, answered) = oneshot::channel();
        self.push(Event::Init(token, asked));
        tokio::time::timeout(REPORT_TIMEOUT, answered).await.ok()?.ok()?
    }

    /// Enqueues a poll for a watch. Polls are never rejected.
    pub(crate) fn poll(&self, poll: Box<Poll>) {
        lock(&self.polls).push_back(poll);
        self.event_added.notify_one();
    }

    /// Enqueues a peer's messages in order, waiting for capacity whenever the queue is full.
    pub(crate) async fn push_peer(&self, from: NodeId, messages: Vec<FromPeer>) {
        let mut messages = messages.into_iter().peekable();
        while messages.peek().is_some() {
            let capacity_freed = self.capacity_freed.notified();
            {
                let mut queue = lock(&self.queue);
                while queue.has_capacity_for_peers()
                    && let Some(message) = messages.next()
                {
                    let event = Event::Peer(from, message);
                    queue.push_peer(event.bytes(), event);
                }
            }
            self.event_added.notify_one();
            if messages.peek().is_some() {
                capacity_freed.await;
            }
        }
    }

    /// Wakes the event loop for another turn, because the last turn didn't drain the queue.
    pub(crate) fn notify_remaining(&self) {
        self.event_added.notify_one();
    }

    /// Waits until events may be available. Spurious wakeups are possible.
    pub(crate) async fn wait_for_events(&self) {
        self.event_added.notified().await;
    }

    /// Moves the events for one event loop turn into `into`, along with any requests that expired in the queue. Returns
    /// whether the inbox is now empty.
    pub(crate) fn take(&self, now: Time, into: &mut Vec<Event>) -> bool {
        let mut late = Vec::new();
        let mut queue = lock(&self.queue);
        let had_capacity = queue.has_capacity_for_peers();
        let is_empty = queue.take(now, into, &mut late);
        let has_capacity = queue.has_capacity_for_peers();
        drop(queue);
        into.extend(late.into_iter().map(|event| match event {
            Event::Request(reply_to, request, since) => Event::Expired(reply_to, request, since),
            other => other,
        }));
        if has_capacity && !had_capacity {
            self.capacity_freed.notify_waiters();
        }
        let mut polls = lock(&self.polls);
        for poll in std::iter::from_fn(|| polls.pop_front()).filter(|poll| poll.is_watch_open()).take(TURN_POLLS_MAX) {
            let request = poll.request(now);
            into.push(Event::Request(ReplyTo::Watch(poll), request, now));
        }
        is_empty && polls.is_empty()
    }

    /// Returns the number of queued events, including watch polls.
    pub(crate) fn len(&self) -> usize {
        lock(&self.queue).len() + lock(&self.polls).len()
    }

    /// Marks the node as shutting down, and makes the core transfer its leaderships to other nodes.
    pub(crate) fn transfer_leadership(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.push(Event::Input(Input::PrepareToStop));
    }

    /// Returns the error for a request that is rejected because the queue is full.
    pub(crate) fn overloaded(&self) -> Error {
        self.for_caller(Error::overloaded("the node has too many requests waiting; retry shortly", RETRY_MILLIS))
    }

    /// Returns the error for a request whose deadline passed while it was queued. `had_micros` is how much time the
    /// request had left when it arrived.
    ///
    /// This is normally an overload error. A request that arrived with almost no time left gets a timeout error
    /// instead, because it may be a client's last retry during an outage, which should not be reported as overload.
    pub(crate) fn expired_error(&self, had_micros: u64) -> Error {
        if had_micros < RETRY_MILLIS * 1_000 {
            return Error::not_applied(ErrorKind::Timeout, "the deadline passed before the node began the request");
        }
        self.overloaded()
    }

    /// Converts an error into the form to return to the client. During shutdown, an overload error is replaced by a
    /// shutdown error, because the client would otherwise back off and retry on the same node.
    pub(crate) fn for_caller(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::Overloaded if self.is_stopping.load(Ordering::Relaxed) => {
                stopping().with_outcome(error.outcome())
            }
            _ => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::{
        inbox::Limits,
        message::PeerMessage,
        shard_map::Arc,
        types::{MapVersion, Position, RequestId, ShardId, UserId},
        watch::ChangesRequest,
    };

    fn request() -> (ReplyTo, Request) {
        let (sender, _) = oneshot::channel();
        let request = Request {
            id: RequestId(0),
            shard: ShardId(1),
            epoch: None,
            deadline: Time(0),
            operation: Operation::OpenSession(UserId::NOBODY, None),
        };
        (ReplyTo::Call(sender), request)
    }

    #[test]
    fn requests_above_the_limit_are_returned_but_reports_are_not() {
        let inbox = Inbox::default();
        let Limits { requests_max, turn_inputs_max, .. } = Limits::default();
        assert!(inbox.push_requests((0..requests_max).map(|_| request()).collect::<Vec<_>>()).is_ok());
        assert_eq!(inbox.push_requests(vec![request()]).unwrap_err().len(), 1);
        inbox.push(Event::Input(Input::Tick));
        let mut taken = Vec::new();
        assert!(!inbox.take(Time(0), &mut taken));
        assert!(taken.len() >= turn_inputs_max);
        assert!(matches!(taken[0], Event::Input(Input::Tick)), "load does not keep a tick waiting");
        assert!(inbox.push_requests(vec![request()]).is_ok(), "a turn makes room");
    }

    #[test]
    fn long_polls_do_not_make_a_node_busy() {
        let inbox = Inbox::default();
        let (range, after, generation, unlisted, keys_only, catch_up, since) = Default::default();
        let arc = Arc { first: Position(0), last: Position(0) };
        let mut poll = request();
        poll.1.operation = Operation::Changes(Box::new(ChangesRequest {
            range,
            arc,
            after,
            generation,
            unlisted,
            keys_only,
            catch_up,
            since,
        }));
        assert!(inbox.push_requests([request(), poll, request()]).is_ok());
        assert_eq!(inbox.activity(), 2);
    }

    #[tokio::test]
    async fn a_peer_waits_for_capacity() {
        let inbox = std::sync::Arc::new(Inbox::default());
        let message = || FromPeer::Node(PeerMessage::MapAsk { have: MapVersion(0) });
        let full = Limits::default().peer_bytes_max;
        lock(&inbox.queue).push_peer(full, Event::Peer(NodeId(3), message()));
        let pushing = tokio::spawn({
            let inbox = std::sync::Arc::clone(&inbox);
            let message = message();
            async move { inbox.push_peer(NodeId(2), vec![message]).await }
        });
        tokio::task::yield_now().await;
        assert_eq!(inbox.len(), 1);
        inbox.take(Time(0), &mut Vec::new());
        pushing.await.unwrap();
        assert_eq!(inbox.len(), 1);
    }

    #[test]
    fn a_stopping_node_returns_a_shutdown_error_instead_of_overloaded() {
        let inbox = Inbox::default();
        assert_eq!(inbox.overloaded().kind(), ErrorKind::Overloaded);
        inbox.transfer_leadership();
        assert_eq!(inbox.overloaded(), stopping());
        assert_eq!(inbox.for_caller(Error::overloaded("too much is proposed", 20)), stopping());
        assert_eq!(inbox.for_caller(Error::invalid("wrong")), Error::invalid("wrong"));
    }
}
