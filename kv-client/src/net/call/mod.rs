//! Runs a single operation over the network, including all retries. kv-core's router decides each step, and this module
//! executes it.
//!
//! A key operation starts in [`first_attempt`], and continues in [`retries`] if the first attempt doesn't complete it.

mod admin;
mod changes;
mod fenced;
mod first_attempt;
mod retries;
mod snapshot;
pub(crate) mod trace;

pub(crate) use admin::AdminOperation;

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::{Error as CoreError, ErrorKind as CoreKind},
    router::{Attempt, Decision, Destination, LastResult, OperationKind, RESPONSE_TIMEOUT_MICROS_MIN},
    types::{Epoch, NodeId, ShardId, Time, UserId},
};
use kv_proto::v1;
use tokio::time::Instant;

use self::trace::Trace;
use super::{
    cluster::{Cluster, Lane},
    link::{CONGESTED_RETRY_MS, LinkError, LinkResult, PendingOp, ResponseTimeout, StreamOrdinal},
    sessions::LastError,
};
use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    types::Entry,
};

/// Minimum time that a node must be given to respond before a timeout is treated as a failure of that node.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_micros(RESPONSE_TIMEOUT_MICROS_MIN);

/// Extra time allowed for the response when opening a snapshot, because the node may have to wait for the shards to
/// reach a consistent point in time. If the client timed out early and retried, the first attempt's snapshot would stay
/// open for a minute.
const CUT_WAIT: Duration = Duration::from_secs(2);

const TOO_MANY_WAITS: &str = "too many subscribers and consumers of this client wait at one node, so messages are \
    delayed; spread them over more clients";

/// The target and timeout that the router chose for one attempt.
struct PlannedAttempt {
    node: NodeId,
    shard: ShardId,
    epoch: Epoch,
    response_timeout: Duration,
}

/// What an operation's retry loop does next: send an attempt, or switch to a new session.
enum Next {
    Send(PlannedAttempt),
    /// The write must first get a sequence number from a new session before it can be sent.
    Renew,
}

/// The reason why an operation's last attempt failed.
enum Failure {
    Refused(CoreError),
    LocalBackpressure(CoreError),
    NodeDown,
    NotSent,
    ConnectionLost,
    NoAnswer,
    /// The operation was not sent, because the stream to the node was opened after the operation's fencing tokens were
    /// last validated.
    NewStream,
    /// The long poll was not sent, because all of the client's long-poll streams to the node are full. It is not
    /// retried, so that the application finds out that its messages are being delayed.
    TooManyWaits,
}

/// The retry state of an operation, kept across its attempts.
struct Execution {
    cluster: Arc<Cluster>,
    kind: OperationKind,
    deadline: Instant,
    attempt: Attempt,
    last: Option<Failure>,
    /// The router's decision on how to retry, if it was made in advance. The next call to `next` acts on it.
    decided: Option<Box<Decision>>,
    /// Whether the operation is waiting for a response that a healthy node would send immediately. This is `false`
    /// during a long poll, for example.
    expects_answer: bool,
    /// The reason why an earlier attempt couldn't reach its node, kept for the final error message. It is cleared when
    /// a later attempt fails for a different reason, unless that reason is that the shard has no leader.
    unreachable: Option<Arc<str>>,
    /// The error message from the last response, if that response said that the shard has no leader or is led by
    /// another node.
    leaderless: Option<Arc<str>>,
    /// The key's current entry, if the last response was a conflict that included it.
    current_entry: Option<Box<Entry>>,
    was_stream_denied: bool,
    /// The newest stream on which the operation may be sent. A stream that was opened later might be connected to a
    /// restored cluster, in which the operation's fencing tokens could be invalid. The tokens must be revalidated
    /// before such a stream is used.
    streams_max: StreamOrdinal,
    /// Tracks the attempts for tracing, or `None` if debug events are disabled.
    trace: Option<Box<Trace>>,
}

impl Execution {
    fn new(cluster: &Arc<Cluster>, kind: OperationKind, destination: Destination, deadline: Instant) -> Self {
        let attempt = Attempt::new(kind, destination, cluster.routing.time(deadline));
        Self::with_attempt(cluster, kind, attempt, deadline, Trace::start())
    }

    #[inline]
    fn with_attempt(
        cluster: &Arc<Cluster>,
        kind: OperationKind,
        attempt: Attempt,
        deadline: Instant,
        trace: Option<Box<Trace>>,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            kind,
            deadline,
            attempt,
            last: None,
            decided: None,
            expects_answer: false,
            unreachable: None,
            leaderless: None,
            current_entry: None,
            was_stream_denied: false,
            streams_max: StreamOrdinal::ANY,
            trace,
        }
    }

    /// Waits until the operation can be sent to a node or needs a new session. Fails if the router gives up on the
    /// operation.
    async fn next(&mut self) -> Result<Next> {
        if matches!(self.last, Some(Failure::TooManyWaits)) {
            return Err(self.failure(ErrorKind::Overloaded, TOO_MANY_WAITS));
        }

        let routing = Arc::clone(&self.cluster.routing);
        loop {
            // Subscribe to shard map changes before deciding, so that an update that arrives in between isn't missed.
            let mut map_changed = std::pin::pin!(routing.map_changed.notified());
            let decision = match self.decided.take() {
                Some(decision) => *decision,
                None => self.decide(),
            };

            match decision {
                Decision::Send { node, shard, epoch, answer_micros_max } => {
                    let response_timeout = Duration::from_micros(answer_micros_max);
                    let planned = PlannedAttempt { node, shard, epoch, response_timeout };
                    if let Some(trace) = &mut self.trace {
                        trace.record_attempt(&planned);
                    }
                    return Ok(Next::Send(planned));
                }
                Decision::Wait { micros } => {
                    map_changed.as_mut().enable();
                    tokio::select! {
                        () = tokio::time::sleep(Duration::from_micros(micros)) => {}
                        () = map_changed => {}
                    }
                }
                Decision::Renew => return Ok(Next::Renew),
                Decision::GiveUp(error) => return Err(self.give_up(error)),
            }
        }
    }

    /// Reports the result of the last attempt to the router, and returns the router's decision on the next step.
    fn decide(&mut self) -> Decision {
        if let (Some(trace), Some(failure)) = (&self.trace, &self.last) {
            trace.record_failure(failure);
        }
        self.decide_at(self.cluster.routing.time(Instant::now()))
    }

    fn decide_at(&mut self, now: Time) -> Decision {
        let last = match &self.last {
            None => LastResult::Nothing,
            Some(Failure::Refused(error)) => LastResult::Refused(error),
            Some(Failure::LocalBackpressure(error)) => LastResult::LocalQueueFull(error),
            Some(Failure::NodeDown) => LastResult::NodeDown,
            Some(Failure::NotSent | Failure::NewStream | Failure::TooManyWaits) => LastResult::NotSent,
            Some(Failure::ConnectionLost) => LastResult::ConnectionLost,
            Some(Failure::NoAnswer) => LastResult::NoAnswer,
        };
        let routing = &self.cluster.routing;
        let mut router = routing.router();
        let decision = self.attempt.next(&mut router, last, now, fastrand::u64(..));
        self.last = None;

        // A leaderless shard can indicate a restore, after which the shard may have moved or may no longer exist.
        // Refresh the shard map to find out.
        let is_map_suspect = self.leaderless.is_some() && !matches!(decision, Decision::Send { .. });
        if router.map_wanted() || is_map_suspect {
            routing.map_wanted.notify_one();
        }
        decision
    }

    /// Decides how a write continues after the client discarded its session because the cluster was restored. Returns
    /// `Next::Renew` to retry in a new session. Fails if an earlier attempt may already have been applied.
    fn leave_session(&mut self) -> Result<Next> {
        match self.attempt.session_dropped() {
            Decision::GiveUp(error) => Err(error.into()),
            _ => Ok(Next::Renew),
        }
    }

    /// Makes one attempt to send the operation. Returns `None` if no result was received, in which case
    /// [`next`](Self::next) decides how to proceed.
    fn send(
        &mut self,
        planned: &PlannedAttempt,
        operation: v1::op::Operation,
    ) -> impl Future<Output = Option<Option<v1::result::Result>>> {
        self.send_with_server_deadline(planned, operation, self.deadline)
    }

    /// Makes one attempt like [`send`](Self::send), but sends `server_deadline` to the node as the request's deadline.
    /// The client still waits just as long for the response.
    async fn send_with_server_deadline(
        &mut self,
        planned: &PlannedAttempt,
        operation: v1::op::Operation,
        server_deadline: Instant,
    ) -> Option<Option<v1::result::Result>> {
        let (lane, wait) = match &operation {
            v1::op::Operation::AwaitMessages(wait) => {
                let Some(lane) = self.cluster.lane_for_wait(planned.node) else {
                    self.last = Some(Failure::TooManyWaits);
                    return None;
                };
                (lane, Duration::from_millis(wait.wait_ms))
            }
            v1::op::Operation::Snapshot(_) => (Lane::Calls, CUT_WAIT),
            _ => (Lane::Calls, Duration::ZERO),
        };
        let Some(link) = self.cluster.link(planned.node, lane) else {
            let failure = LinkError::NotSent("it has not announced an address for clients yet".into());
            return self.end_wait(planned, Err(failure), None);
        };

        let timeout = self.begin_wait(planned, wait, Instant::now());
        let result = link.call(self.pending(planned, operation, server_deadline), timeout).await;
        self.end_wait(planned, result, Some(link.address()))
    }

    #[inline]
    fn pending(&self, planned: &PlannedAttempt, operation: v1::op::Operation, server_deadline: Instant) -> PendingOp {
        let pending = PendingOp::new(UserId::NOBODY, planned.shard, planned.epoch, operation, server_deadline);
        PendingOp { streams_max: self.streams_max, ..pending }
    }

    /// Marks an attempt as in flight and returns its response timeout. `wait` is extra time that the node is expected
    /// to need, for example for a long poll.
    fn begin_wait(&mut self, planned: &PlannedAttempt, wait: Duration, now: Instant) -> ResponseTimeout {
        // Silence is expected while a consumer long-polls for messages or a snapshot waits for its cut.
        self.expects_answer = wait.is_zero();
        let until = (now + (planned.response_timeout + wait)).min(self.deadline);
        ResponseTimeout::new(now, until, self.expects_answer && self.attempt.aborts_on_silence())
            .extend_during_transfers(self.deadline)
    }

    /// Marks the in-flight attempt as finished and returns the node's result. If no result was received, records the
    /// failure and returns `None`.
    fn end_wait(
        &mut self,
        planned: &PlannedAttempt,
        result: LinkResult,
        address: Option<&str>,
    ) -> Option<Option<v1::result::Result>> {
        self.expects_answer = false;
        result.map_err(|failure| self.record_failure(planned, failure, address)).ok()
    }

    /// Records a link error as the reason why the attempt failed.
    fn record_failure(&mut self, planned: &PlannedAttempt, failure: LinkError, address: Option<&str>) {
        self.cluster.check_runtime();

        // If a short deadline expired before the operation was even sent, the node is not to blame. Keep the reason for
        // any earlier failure, which is more informative.
        let was_short = planned.response_timeout < RESPONSE_TIMEOUT_MIN && Instant::now() >= self.deadline;
        if was_short && matches!(failure, LinkError::NotSent(_) | LinkError::Congested) {
            self.last = Some(Failure::NotSent);
            return;
        }

        self.unreachable = None;
        self.leaderless = None;
        self.last = Some(match failure {
            LinkError::NotSent(reason) => {
                self.unreachable = Some(match address {
                    Some(address) => self.cluster.record_unreachable(planned.node, address, reason),
                    None => reason,
                });
                Failure::NodeDown
            }
            LinkError::Broken(reason) => {
                self.unreachable = Some(reason);
                Failure::ConnectionLost
            }
            // The node that denied the stream may have an outdated user table, so allow one retry.
            LinkError::StreamDenied(reason) if !self.was_stream_denied => {
                self.was_stream_denied = true;
                self.unreachable = Some(reason);
                Failure::NodeDown
            }
            LinkError::StreamDenied(reason) | LinkError::Denied(reason) => {
                Failure::Refused(CoreError::denied(reason.to_string()))
            }
            LinkError::TimedOut | LinkError::Unresponsive { was_sent: true } => Failure::NoAnswer,
            LinkError::Unresponsive { was_sent: false } => Failure::NotSent,
            LinkError::NewStream => Failure::NewStream,
            LinkError::Full => Failure::LocalBackpressure(congested("too many operations are queued for one node")),
            LinkError::Congested => {
                Failure::LocalBackpressure(congested("the operation waited in the queue for too long"))
            }
        });
    }

    /// Records that the node responded with an error.
    fn record_rejection(&mut self, error: CoreError) {
        let no_leader = matches!(error.kind(), CoreKind::NoQuorum | CoreKind::NotLeader | CoreKind::StaleEpoch);
        self.leaderless = no_leader.then(|| error.message().into());
        if !no_leader {
            self.unreachable = None;
        }
        self.last = Some(Failure::Refused(error));
    }

    /// Records that the node responded successfully.
    fn record_success(&mut self) {
        self.record_success_at(self.cluster.routing.time(Instant::now()));
    }

    fn record_success_at(&mut self, now: Time) {
        self.attempt.succeeded(&mut self.cluster.routing.router(), now);
        if let Some(trace) = &self.trace
            && self.kind != OperationKind::ReadAnywhere
        {
            trace.record_leader(&self.cluster.routing);
        }
    }

    fn outcome(&self) -> Outcome {
        if self.attempt.is_uncertain() { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Creates an error for a failure that the router didn't report, with the operation's current outcome.
    fn failure(&self, kind: ErrorKind, message: impl Into<std::borrow::Cow<'static, str>>) -> Error {
        Error::not_applied(kind, message).with_outcome(self.outcome())
    }

    /// Returns the error for a write whose deadline expired before a session could be opened.
    fn no_session_error(&self, last_error: &LastError) -> Error {
        let message = "no session could be opened before the deadline";
        match last_error.get() {
            None => self.failure(ErrorKind::Timeout, message),
            Some(reason) => self.failure(ErrorKind::Unavailable, format!("{message} ({reason})")),
        }
    }

    /// Converts the router's final error into a client error. A timeout becomes `Unavailable` if a node was unreachable
    /// or the shard had no leader, and includes the connection error, which the router doesn't have.
    fn give_up(&mut self, error: CoreError) -> Error {
        let error = Error::from(error).with_current_entry(self.current_entry.take().map(|entry| *entry));
        let message = match (&self.unreachable, &self.leaderless) {
            _ if error.kind() != ErrorKind::Timeout => return error,
            (None, None) => return error,
            (Some(reason), _) => format!("{} ({reason})", error.message()),
            // The router's message already contains the node's message.
            (None, Some(_)) => error.message().to_owned(),
        };
        Error::not_applied(ErrorKind::Unavailable, message).with_outcome(error.outcome())
    }
}

/// Reports an unanswered attempt to the router as timed out when the caller cancels the operation, for example with its
/// own timeout. Otherwise, a client whose callers always cancel early would never fail over from a frozen node.
impl Drop for Execution {
    fn drop(&mut self) {
        if self.expects_answer {
            self.last = Some(Failure::NoAnswer);
            let _unused_decision = self.decide();
            self.cluster.check_runtime();
        }
    }
}

fn congested(message: &'static str) -> CoreError {
    CoreError::overloaded(message, CONGESTED_RETRY_MS)
}
