//! Queue of everything that happens to a node, until its next turn.
//!
//! The tasks of the event loop and the log and checkpoint threads fill it; each turn empties it. The core's inbox
//! decides on the order and on what is refused, so that the simulator runs the same code. This module adds the lock and
//! the waiting: of the event loop for input, and of peers' connections for room.
//!
//! The polls of this node's watches wait in a queue of their own, which the limit of watches bounds. All of them may come at
//! once, and must not take the room of other requests.

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kv_core::{
    bootstrap::Admittance,
    error::{Error, ErrorKind},
    inbox,
    io::{Answer, Input, Request},
    types::{ClusterId, NodeId, Time},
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

/// Most polls of watches that one turn takes. The others wait for the next.
const TURN_POLLS_MAX: usize = 1_024;
/// Time limit for the event loop to return a report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause that an overloaded node asks for.
const RETRY_MILLIS: u64 = 50;

/// Something that happened.
pub(crate) enum Event {
    /// Input for the core.
    Input(Input),
    /// A request of a client, and when it arrived. Its id is assigned when it is taken out.
    Request(ReplyTo, Request, Time),
    /// A request that waited for too long and is refused.
    Expired(ReplyTo, Request, Time),
    /// A message of a peer whose handshake was accepted.
    Peer(NodeId, FromPeer),
    /// The cluster has admitted this node.
    Admitted(Box<Admittance>),
    /// A member of this cluster has greeted the node, which has none yet.
    MemberHandshake(ClusterId),
    /// A question for the node's status.
    Status(oneshot::Sender<Report>),
}

impl Event {
    /// Approximate memory. Most messages are small and take little more than the event itself.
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

/// The queue.
#[derive(Default)]
pub(crate) struct Inbox {
    queue: Mutex<inbox::Inbox<Event>>,
    polls: Mutex<VecDeque<Box<Poll>>>,
    /// Notified when an event was added.
    event_added: Notify,
    /// Notified when messages of peers were taken out.
    capacity_freed: Notify,
    is_stopping: AtomicBool,
}

impl Inbox {
    /// An empty queue.
    pub(crate) fn new(limits: inbox::Limits) -> Self {
        Self { queue: Mutex::new(inbox::Inbox::new(limits)), ..Self::default() }
    }

    /// Adds an event of the node itself, or a rare one. It is never refused.
    pub(crate) fn push(&self, event: Event) {
        lock(&self.queue).push(event);
        self.event_added.notify_one();
    }

    /// Adds all requests, or none of them.
    ///
    /// # Errors
    /// Returns the requests if the queue is full.
    pub(crate) fn push_requests(&self, asked: Vec<(ReplyTo, Request)>) -> Result<(), Vec<(ReplyTo, Request)>> {
        if asked.is_empty() {
            return Ok(());
        }
        let mut queue = lock(&self.queue);
        if !queue.has_capacity_for_requests(asked.len()) {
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

    /// Adds a request and waits for its result. If the caller stops waiting, the request runs nevertheless.
    pub(crate) async fn call(&self, request: Request) -> Result<Answer, Error> {
        let (answer, answered) = oneshot::channel();
        if self.push_requests(vec![(ReplyTo::Call(answer), request)]).is_err() {
            return Err(self.overloaded());
        }
        answered
            .await
            .unwrap_or_else(|_| Err(Error::unknown(ErrorKind::NoQuorum, "the node stopped before it answered")))
    }

    /// Asks the event loop for the node's status.
    ///
    /// # Errors
    /// If it does not answer within two seconds.
    pub(crate) async fn report(&self, stop: &StopSignal) -> Result<Report, Error> {
        let (asked, answered) = oneshot::channel();
        self.push(Event::Status(asked));
        match tokio::time::timeout(REPORT_TIMEOUT, answered).await {
            Ok(Ok(report)) => Ok(report),
            _ if stop.ending().is_some() => Err(stopping()),
            _ => Err(Error::not_applied(ErrorKind::Timeout, "the node is too busy to report its status")),
        }
    }

    /// Adds the poll of a watch. It is never refused.
    pub(crate) fn poll(&self, poll: Box<Poll>) {
        lock(&self.polls).push_back(poll);
        self.event_added.notify_one();
    }

    /// Adds messages of a peer in their order, and waits for room.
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

    /// Notes that events are left for another turn.
    pub(crate) fn notify_remaining(&self) {
        self.event_added.notify_one();
    }

    /// Waits until there may be events.
    pub(crate) async fn wait_for_events(&self) {
        self.event_added.notified().await;
    }

    /// Takes out the events of one turn, and those that waited for too long. True if none are left.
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
        for poll in std::iter::from_fn(|| polls.pop_front()).filter(|poll| poll.is_wanted()).take(TURN_POLLS_MAX) {
            let request = poll.request(now);
            into.push(Event::Request(ReplyTo::Watch(poll), request, now));
        }
        is_empty && polls.is_empty()
    }

    /// Number of waiting events.
    pub(crate) fn len(&self) -> usize {
        lock(&self.queue).len() + lock(&self.polls).len()
    }

    /// Has the core hand its leaderships over, because the node stops.
    pub(crate) fn transfer_leadership(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.push(Event::Input(Input::PrepareToStop));
    }

    /// The error for a request that finds the queue full.
    pub(crate) fn overloaded(&self) -> Error {
        self.for_caller(Error::overloaded(
            "the node has too many requests waiting; ask again a little later",
            RETRY_MILLIS,
        ))
    }

    /// The error for a request that has waited for too long, and had so much time when it came. The last retry before a
    /// deadline has almost none, and must not report an outage as an overload.
    pub(crate) fn expired_error(&self, had_micros: u64) -> Error {
        if had_micros < RETRY_MILLIS * 1_000 {
            return Error::not_applied(ErrorKind::Timeout, "the deadline passed before the node began the request");
        }
        self.overloaded()
    }

    /// An error as its caller is to get it. "Overloaded" would make it wait for a node that stops, and ask there again.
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
    use kv_core::io::Operation;
    use kv_core::{
        inbox::Limits,
        message::PeerMessage,
        types::{MapVersion, RequestId, ShardId, UserId},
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
        assert!(inbox.push_requests((0..requests_max).map(|_| request()).collect()).is_ok());
        assert_eq!(inbox.push_requests(vec![request()]).unwrap_err().len(), 1);
        inbox.push(Event::Input(Input::Tick));
        let mut taken = Vec::new();
        assert!(!inbox.take(Time(0), &mut taken));
        assert!(taken.len() >= turn_inputs_max);
        assert!(matches!(taken[0], Event::Input(Input::Tick)), "load does not keep a tick waiting");
        assert!(inbox.push_requests(vec![request()]).is_ok(), "a turn makes room");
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
    fn a_node_that_stops_sends_callers_elsewhere_instead_of_making_them_wait() {
        let inbox = Inbox::default();
        assert_eq!(inbox.overloaded().kind(), ErrorKind::Overloaded);
        inbox.transfer_leadership();
        assert_eq!(inbox.overloaded(), stopping());
        assert_eq!(inbox.for_caller(Error::overloaded("too much is proposed", 20)), stopping());
        assert_eq!(inbox.for_caller(Error::invalid("wrong")), Error::invalid("wrong"));
    }
}
