//! Runs one operation over the network, with all its retries. The core's router decides each step, and this module
//! carries it out.
//!
//! An operation on keys begins in [`first_attempt`], and goes on in [`retries`] if that does not settle it.

mod admin;
mod changes;
mod fenced;
mod first_attempt;
mod retries;
mod snapshot;

pub(crate) use admin::AdminOperation;

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::{Error as CoreError, ErrorKind as CoreKind},
    router::{Attempt, Decision, Destination, LastResult, OperationKind, RESPONSE_TIMEOUT_MICROS_MIN},
    types::{Epoch, NodeId, ShardId, Time, UserId},
};
use kv_proto::v1;
use tokio::time::Instant;

use super::{
    cluster::{Cluster, Lane},
    link::{CONGESTED_RETRY_MS, LinkError, LinkResult, PendingOp, ResponseTimeout, StreamOrdinal},
    sessions::LastError,
};
use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    types::Entry,
};

/// Deadlines below this are too short to judge a node by.
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_micros(RESPONSE_TIMEOUT_MICROS_MIN);

/// The further time for the opening of a snapshot. A second attempt would leave the first one's snapshot open for a minute.
const CUT_WAIT: Duration = Duration::from_secs(2);

const TOO_MANY_WAITS: &str = "too many subscribers and consumers of this client wait at one node, so messages come late; \
    spread them over more clients";

/// One attempt, as the router has planned it.
struct PlannedAttempt {
    node: NodeId,
    shard: ShardId,
    epoch: Epoch,
    response_timeout: Duration,
}

/// The next step of an operation.
enum Next {
    Send(PlannedAttempt),
    /// Take a stamp in a new session first.
    Renew,
}

/// The failure of the last attempt.
enum Failure {
    Refused(CoreError),
    LocalBackpressure(CoreError),
    NodeDown,
    NotSent,
    ConnectionLost,
    NoAnswer,
    /// It was not sent, because the stream is newer than `streams_max`.
    NewStream,
    /// It was not sent, because all links for waits are full. A retry would only hide that messages come late.
    TooManyWaits,
}

/// The state of an operation between its attempts.
struct Execution {
    cluster: Arc<Cluster>,
    kind: OperationKind,
    deadline: Instant,
    attempt: Attempt,
    last: Option<Failure>,
    /// A decision that was made where it could not be carried out.
    decided: Option<Box<Decision>>,
    /// Whether an attempt is under way that a healthy node answers without delay.
    expects_answer: bool,
    /// Why a node could not be reached. Reset by any later failure other than a missing leader.
    unreachable: Option<Arc<str>>,
    /// The message of the last answer, if it said that the shard has no leader or that another node leads.
    leaderless: Option<Arc<str>>,
    /// The key's current entry, if the last answer was a conflict that included it.
    current_entry: Option<Box<Entry>>,
    was_stream_denied: bool,
    /// The newest stream on which the operation may be sent.
    streams_max: StreamOrdinal,
}

impl Execution {
    fn new(cluster: &Arc<Cluster>, kind: OperationKind, destination: Destination, deadline: Instant) -> Self {
        Self::with_attempt(cluster, kind, Attempt::new(kind, destination, cluster.routing.time(deadline)), deadline)
    }

    #[inline]
    fn with_attempt(cluster: &Arc<Cluster>, kind: OperationKind, attempt: Attempt, deadline: Instant) -> Self {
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
        }
    }

    /// Waits until the operation can be sent to a node, or needs a new session.
    async fn next(&mut self) -> Result<Next> {
        if matches!(self.last, Some(Failure::TooManyWaits)) {
            return Err(self.failure(ErrorKind::Overloaded, TOO_MANY_WAITS));
        }

        let routing = Arc::clone(&self.cluster.routing);
        loop {
            // The wait for a new map begins before the decision, so that no map is missed that arrives in between.
            let mut map_changed = std::pin::pin!(routing.map_changed.notified());
            let decision = match self.decided.take() {
                Some(decision) => *decision,
                None => self.decide(),
            };

            match decision {
                Decision::Send { node, shard, epoch, answer_micros_max } => {
                    let response_timeout = Duration::from_micros(answer_micros_max);
                    return Ok(Next::Send(PlannedAttempt { node, shard, epoch, response_timeout }));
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

    /// Tells the router how the last attempt has ended, and asks it for the next step.
    fn decide(&mut self) -> Decision {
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

        // A shard without a leader may be a sign of a restore, after which it is elsewhere or gone. A fresh map shows that.
        let is_map_suspect = self.leaderless.is_some() && !matches!(decision, Decision::Send { .. });
        if router.map_wanted() || is_map_suspect {
            routing.map_wanted.notify_one();
        }
        decision
    }

    /// The next step of a write whose session the client has dropped.
    fn leave_session(&mut self) -> Result<Next> {
        match self.attempt.session_dropped() {
            Decision::GiveUp(error) => Err(error.into()),
            _ => Ok(Next::Renew),
        }
    }

    /// Sends the operation once. `None` if there is no result; then [`next`](Self::next) decides how to go on.
    fn send(
        &mut self,
        planned: &PlannedAttempt,
        operation: v1::op::Operation,
    ) -> impl Future<Output = Option<Option<v1::result::Result>>> {
        self.send_with_server_deadline(planned, operation, self.deadline)
    }

    /// The same, and the node is told this deadline. The wait for its answer does not depend on it.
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
        let pending = PendingOp::new(UserId::NOBODY, (planned.shard, planned.epoch), operation, server_deadline);
        PendingOp { streams_max: self.streams_max, ..pending }
    }

    /// Begins the wait for the answer to an attempt, which the node may hold back for `wait`.
    fn begin_wait(&mut self, planned: &PlannedAttempt, wait: Duration, now: Instant) -> ResponseTimeout {
        // A node is rightly silent while a consumer waits for messages, or a snapshot for its cut.
        self.expects_answer = wait.is_zero();
        let until = (now + (planned.response_timeout + wait)).min(self.deadline);
        ResponseTimeout::new(now, until, self.expects_answer && self.attempt.ends_at_silence())
            .extend_during_transfers(self.deadline)
    }

    /// Ends that wait. Returns the same as [`send`](Self::send).
    fn end_wait(
        &mut self,
        planned: &PlannedAttempt,
        result: LinkResult,
        address: Option<&str>,
    ) -> Option<Option<v1::result::Result>> {
        self.expects_answer = false;
        result.map_err(|failure| self.record_failure(planned, failure, address)).ok()
    }

    /// Records why an attempt has no result.
    fn record_failure(&mut self, planned: &PlannedAttempt, failure: LinkError, address: Option<&str>) {
        self.cluster.check_runtime();

        // When a short deadline has ended before the sending, that says nothing about the node. The reason of an
        // earlier failure is kept, since it explains more.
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
            // One node may have missed a change of the users, so the operation gets a second attempt.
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
            LinkError::Full => Failure::LocalBackpressure(congested("too many operations wait for one node")),
            LinkError::Congested => {
                Failure::LocalBackpressure(congested("the operation waited in the queue for too long"))
            }
        });
    }

    /// Records that the node answered with an error.
    fn record_rejection(&mut self, error: CoreError) {
        let no_leader = matches!(error.kind(), CoreKind::NoQuorum | CoreKind::NotLeader | CoreKind::StaleEpoch);
        self.leaderless = no_leader.then(|| error.message().into());
        if !no_leader {
            self.unreachable = None;
        }
        self.last = Some(Failure::Refused(error));
    }

    /// Records that the node answered with a result.
    fn record_success(&mut self) {
        self.record_success_at(self.cluster.routing.time(Instant::now()));
    }

    fn record_success_at(&mut self, now: Time) {
        self.attempt.succeeded(&mut self.cluster.routing.router(), now);
    }

    fn outcome(&self) -> Outcome {
        let is_write = self.kind == OperationKind::SessionWrite;
        if is_write && self.attempt.is_uncertain() { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// An error that does not come from the router.
    fn failure(&self, kind: ErrorKind, message: impl Into<std::borrow::Cow<'static, str>>) -> Error {
        Error::not_applied(kind, message).with_outcome(self.outcome())
    }

    /// The error when the deadline passed before a session was open.
    fn no_session(&self, last_error: &LastError) -> Error {
        let message = "no session could be opened before the deadline";
        match last_error.get() {
            None => self.failure(ErrorKind::Timeout, message),
            Some(reason) => self.failure(ErrorKind::Unavailable, format!("{message} ({reason})")),
        }
    }

    /// The router's final error, with the reason why a node was not reached, which the router does not know.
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

/// A caller that gives up, as by an outer timeout, tells the router as much as a deadline does. Otherwise a client whose
/// callers all give up early would never leave a frozen node.
impl Drop for Execution {
    fn drop(&mut self) {
        if self.expects_answer {
            self.last = Some(Failure::NoAnswer);
            let _nobody_goes_on = self.decide();
            self.cluster.check_runtime();
        }
    }
}

fn congested(message: &'static str) -> CoreError {
    CoreError::overloaded(message, CONGESTED_RETRY_MS)
}
