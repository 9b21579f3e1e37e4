//! Runs one operation over the network, with all its retries. The core's router decides each step, and this module
//! carries it out.
//!
//! A write takes a stamp, its number in the shard's session, before it is first sent. It keeps the stamp in all
//! attempts, so that it runs at most once. The router also decides whether a write with an uncertain outcome is sent
//! again as a sync write, and whether a write whose session has expired may go on in a new one.

mod admin;
mod changes;
mod fenced;
mod snapshot;

pub(crate) use admin::AdminOperation;

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::{Error as CoreError, ErrorKind as CoreKind},
    router::{ANSWER_MICROS_MIN, Attempt, Decision, Destination, Last, OperationKind, WINDOW_MAX},
    types::{Epoch, NodeId, ShardId, UserId},
};
use kv_proto::v1;
use tokio::time::{Instant, timeout_at};

use super::{
    claim::Claim,
    cluster::{Cluster, Lane},
    convert,
    link::{CONGESTED_RETRY_MS, LinkError, Ordinal, Patience},
    sessions::{LastError, Opening, Stamp, Window},
};
use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    operation::{Answer, Operation, Write},
    types::{Consistency, Durability, Entry},
};

impl Cluster {
    /// Runs one operation until it has an answer, an error that retries can't resolve, or the deadline has passed. It
    /// relies on the tokens of `claims`.
    ///
    /// # Errors
    /// The error of the last attempt, with the outcome of the whole operation.
    pub(crate) async fn run(
        self: &Arc<Self>,
        operation: &Operation,
        claims: &[Arc<Claim>],
        deadline: Instant,
    ) -> Result<Answer> {
        let (kind, destination) = route(operation);
        let mut execution = Execution::new(self, kind, destination, deadline);
        let mut stamped: Option<(ShardId, Stamp)> = None;

        loop {
            if let (None, Some(key)) = (&stamped, operation.session_key()) {
                // The stamp is taken before the node is chosen, because the answer to the opening of a session shows
                // who leads the shard.
                let shard = self.routing.router().route(key).map(|target| target.shard);
                if let Some(shard) = shard {
                    stamped = Some((shard, self.take_stamp(shard, &execution).await?));
                }
            }

            let mut next = execution.next().await?;
            // A session from before a restore is of no use in the restored cluster.
            if stamped.as_ref().is_some_and(|(_, stamp)| stamp.is_before(self.routing.restores())) {
                next = execution.leave_session()?;
            }
            let sending = match next {
                Next::Send(sending) => sending,
                Next::Renew => {
                    if let Some((shard, stamp)) = stamped.take() {
                        self.sessions.of(shard).expired(stamp.session());
                    }
                    continue;
                }
            };

            // A session belongs to one shard, so a write whose key has moved needs a new stamp. But one that may have
            // been applied keeps its stamp: only that prevents a second run.
            let elsewhere = stamped.as_ref().is_none_or(|(shard, _)| *shard != sending.shard);
            if kind == OperationKind::SessionWrite && elsewhere && !execution.attempt.is_uncertain() {
                stamped = Some((sending.shard, self.take_stamp(sending.shard, &execution).await?));
            }
            let stamp = stamped.as_ref().map(|(_, stamp)| stamp.to_wire());

            // The token of an async write would say nothing about an earlier attempt with an unknown outcome.
            let safe = match operation {
                Operation::Write(write) if execution.attempt.must_be_sync() => {
                    Some(Operation::Write(Write { durability: Some(Durability::Sync), ..write.clone() }))
                }
                _ => None,
            };
            let operation = safe.as_ref().unwrap_or(operation);

            let sent = match claims {
                [] => execution.send(&sending, convert::operation(operation, stamp)).await,
                _ => self.send_relying(&mut execution, &sending, convert::operation(operation, stamp), claims).await?,
            };
            let Some(result) = sent else { continue };

            match convert::answer(operation, result) {
                Ok(answer) => {
                    execution.succeeded();
                    return Ok(answer);
                }
                Err(error) => {
                    // The session is dropped at once, so that other writes don't use it, even if this one gives up.
                    if let (CoreKind::SessionExpired, Some((shard, stamp))) = (error.kind(), &stamped) {
                        self.sessions.of(*shard).expired(stamp.session());
                    }
                    execution.current_entry = error.current_entry().cloned().map(Entry::of);
                    execution.refused(error);
                }
            }
        }
    }

    /// Takes a stamp from the shard's session. Opens a session if there is none, and waits if too many writes are under
    /// way.
    async fn take_stamp(self: &Arc<Self>, shard: ShardId, execution: &Execution<'_>) -> Result<Stamp> {
        let window = match self.sessions.of(shard).current(self.routing.restores()) {
            Some(window) => window,
            None => self.session(shard, execution).await?,
        };
        if let Some(stamp) = window.take() {
            return Ok(stamp);
        }
        timeout_at(execution.deadline, window.take_when_there_is_room()).await.map_err(|_| {
            let message = format!("{WINDOW_MAX} writes to shard {shard} are under way and the oldest is not done");
            execution.failure(ErrorKind::Overloaded, message)
        })
    }

    /// The shard's session, which all concurrent writers share. Opens one if there is none.
    ///
    /// The opening continues after its caller's deadline. If it were aborted, the shard might keep a session that no
    /// client knows, in the place of another client's, and the next write would have to start over.
    async fn session(self: &Arc<Self>, shard: ShardId, execution: &Execution<'_>) -> Result<Arc<Window>> {
        let session = self.sessions.of(shard);
        loop {
            if let Some(window) = session.current(self.routing.restores()) {
                return Ok(window);
            }

            let opening = session.opening(|| {
                let cluster = Arc::clone(self);
                // Other callers may share this opening, so a short deadline of the first must not cut it off.
                let deadline = execution.deadline.max(Instant::now() + ANSWER_MIN);
                let open = |last_error| async move { cluster.open_session(shard, deadline, &last_error).await };
                Opening::begin(&self.runtime, deadline, open)
            });

            // The opening may have been begun for another caller, and so end before or after this one's deadline.
            let has_less_time = opening.deadline < execution.deadline;
            let opened = if opening.deadline > execution.deadline {
                let opened = timeout_at(execution.deadline, opening.window).await;
                opened.unwrap_or_else(|_| Err(execution.no_session(&opening.last_error)))
            } else {
                opening.window.await
            };

            match opened {
                Ok(window) => return Ok(window),
                // The session was being opened for a caller with an earlier deadline: try again.
                Err(error) if has_less_time && error.is_transient() => {}
                // The caller asks about the write, not about the session. The write has not been sent, or is as
                // uncertain as before.
                Err(error) => return Err(error.with_outcome(execution.outcome())),
            }
        }
    }

    /// Opens a session, and records the reason while it can't.
    async fn open_session(&self, shard: ShardId, deadline: Instant, last_error: &LastError) -> Result<Arc<Window>> {
        let mut execution = Execution::new(self, OperationKind::SessionWrite, Destination::Shard(shard), deadline);
        loop {
            // `next` never asks for a new session here, because the opening of a session does not run in one.
            last_error.set(execution.unreachable.as_ref().or(execution.leaderless.as_ref()).cloned());
            let Next::Send(sending) = execution.next().await? else { continue };
            let open = v1::op::Operation::OpenSession(v1::OpenSessionRequest::default());
            let Some(result) = execution.send(&sending, open).await else { continue };
            match convert::session(result) {
                Ok(session) => {
                    execution.succeeded();
                    return Ok(self.sessions.of(shard).opened(session, self.routing.restores()));
                }
                Err(error) => execution.refused(error),
            }
        }
    }
}

/// The kind of an operation, and its shard.
fn route(operation: &Operation) -> (OperationKind, Destination) {
    let read = |consistency: &Consistency| match consistency {
        Consistency::Linearizable => OperationKind::Read,
        Consistency::Bounded(_) | Consistency::Stale => OperationKind::ReadAnywhere,
    };
    match operation {
        Operation::Get { key, consistency, .. } => (read(consistency), key.into()),
        Operation::Page { request, consistency } => (read(consistency), Destination::Position(request.arc.first)),
        Operation::Write(write) => (OperationKind::SessionWrite, (&write.key).into()),
        Operation::Transact(transaction) => {
            (OperationKind::SessionWrite, Destination::Position(transaction.position()))
        }
        Operation::AwaitMessages(wait) => (OperationKind::Read, wait.partition.head().into()),
        Operation::WaitDurable(token) => (OperationKind::Read, Destination::Shard(token.shard)),
    }
}

/// Deadlines below this are too short to judge a node by.
const ANSWER_MIN: Duration = Duration::from_micros(ANSWER_MICROS_MIN);

/// The further time for the opening of a snapshot. A second attempt would leave the first one's snapshot open for a minute.
const CUT_WAIT: Duration = Duration::from_secs(2);

const TOO_MANY_WAITS: &str = "too many subscribers and consumers of this client wait at one node, so messages come late; \
    spread them over more clients";

/// One attempt, as the router has planned it.
struct Sending {
    node: NodeId,
    shard: ShardId,
    epoch: Epoch,
    answer_max: Duration,
}

/// The next step of an operation.
enum Next {
    Send(Sending),
    /// Take a stamp in a new session first.
    Renew,
}

/// The failure of the last attempt.
enum Failure {
    Refused(CoreError),
    HeldHere(CoreError),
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
struct Execution<'a> {
    cluster: &'a Cluster,
    kind: OperationKind,
    deadline: Instant,
    attempt: Attempt,
    last: Option<Failure>,
    /// Why a node could not be reached. Reset by any later failure other than a missing leader.
    unreachable: Option<Arc<str>>,
    /// The message of the last answer, if it said that the shard has no leader or that another node leads.
    leaderless: Option<Arc<str>>,
    /// The key's current entry, if the last answer was a conflict that included it.
    current_entry: Option<Entry>,
    was_turned_away: bool,
    /// The newest stream on which the operation may be sent.
    streams_max: Ordinal,
}

impl<'a> Execution<'a> {
    fn new(cluster: &'a Cluster, kind: OperationKind, destination: Destination, deadline: Instant) -> Self {
        let attempt = Attempt::new(kind, destination, cluster.routing.time(deadline));
        Self {
            cluster,
            kind,
            deadline,
            attempt,
            last: None,
            unreachable: None,
            leaderless: None,
            current_entry: None,
            was_turned_away: false,
            streams_max: Ordinal::ANY,
        }
    }

    /// Waits until the operation can be sent to a node, or needs a new session.
    async fn next(&mut self) -> Result<Next> {
        let routing = &self.cluster.routing;
        loop {
            // The wait for a new map begins before the decision, so that no map is missed that arrives in between.
            let mut map_changed = std::pin::pin!(routing.map_changed.notified());
            let decision = {
                let mut router = routing.router();
                let last = match &self.last {
                    None => Last::Nothing,
                    Some(Failure::Refused(error)) => Last::Refused(error),
                    Some(Failure::HeldHere(error)) => Last::HeldHere(error),
                    Some(Failure::NodeDown) => Last::NodeDown,
                    Some(Failure::NotSent | Failure::NewStream) => Last::NotSent,
                    Some(Failure::ConnectionLost) => Last::ConnectionLost,
                    Some(Failure::NoAnswer) => Last::NoAnswer,
                    Some(Failure::TooManyWaits) => return Err(self.failure(ErrorKind::Overloaded, TOO_MANY_WAITS)),
                };
                let decision = self.attempt.next(&mut router, last, routing.time(Instant::now()), fastrand::u64(..));
                // A shard without a leader may be a sign of a restore, after which it is elsewhere or gone. A fresh map
                // shows that.
                let is_map_suspect = self.leaderless.is_some() && !matches!(decision, Decision::Send { .. });
                if router.map_wanted() || is_map_suspect {
                    routing.map_wanted.notify_one();
                }
                decision
            };

            self.last = None;
            match decision {
                Decision::Send { node, shard, epoch, answer_micros_max } => {
                    let answer_max = Duration::from_micros(answer_micros_max);
                    return Ok(Next::Send(Sending { node, shard, epoch, answer_max }));
                }
                Decision::Wait { micros } => {
                    map_changed.as_mut().enable();
                    tokio::select! {
                        () = tokio::time::sleep(Duration::from_micros(micros)) => {}
                        () = map_changed => {}
                    }
                }
                Decision::Renew => return Ok(Next::Renew),
                Decision::GiveUp(error) => {
                    return Err(self.give_up(error).with_current_entry(self.current_entry.take()));
                }
            }
        }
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
        sending: &Sending,
        operation: v1::op::Operation,
    ) -> impl Future<Output = Option<Option<v1::result::Result>>> {
        self.send_telling(sending, operation, self.deadline)
    }

    /// The same, and the node is told this deadline. The wait for its answer does not depend on it.
    async fn send_telling(
        &mut self,
        sending: &Sending,
        operation: v1::op::Operation,
        told: Instant,
    ) -> Option<Option<v1::result::Result>> {
        let (lane, wait) = match &operation {
            v1::op::Operation::AwaitMessages(wait) => {
                let Some(lane) = self.cluster.lane_for_wait(sending.node) else {
                    self.last = Some(Failure::TooManyWaits);
                    return None;
                };
                (lane, Duration::from_millis(wait.wait_ms))
            }
            v1::op::Operation::Snapshot(_) => (Lane::Calls, CUT_WAIT),
            _ => (Lane::Calls, Duration::ZERO),
        };
        let now = Instant::now();
        let until = (now + (sending.answer_max + wait)).min(self.deadline);
        // A node is rightly silent while a consumer waits for messages, or a snapshot for its cut.
        let ends_at_silence = wait.is_zero() && self.attempt.ends_at_silence();
        let patience = Patience::new(now, until, ends_at_silence).during_transfers(self.deadline);

        let row = (sending.shard, sending.epoch);
        let (address, failure) = match self.cluster.link(sending.node, lane) {
            None => (None, LinkError::NotSent("it has not announced an address for clients yet".into())),
            Some(link) => match link.call(UserId::NOBODY, row, operation, self.streams_max, told, patience).await {
                Ok(result) => return Some(result),
                Err(failure) => (Some(link.address().to_owned()), failure),
            },
        };
        // When a short deadline has ended before the sending, that says nothing about the node. The reason of an
        // earlier failure is kept, since it explains more.
        let was_short = sending.answer_max < ANSWER_MIN && Instant::now() >= until;
        if was_short && matches!(failure, LinkError::NotSent(_) | LinkError::Congested) {
            self.last = Some(Failure::NotSent);
            return None;
        }

        self.unreachable = None;
        self.leaderless = None;
        self.last = Some(match failure {
            LinkError::NotSent(reason) => {
                self.unreachable = Some(match address {
                    Some(address) => self.cluster.could_not_reach(sending.node, &address, reason),
                    None => reason,
                });
                Failure::NodeDown
            }
            LinkError::Broken(reason) => {
                self.unreachable = Some(reason);
                Failure::ConnectionLost
            }
            // One node may have missed a change of the users, so the operation gets a second attempt.
            LinkError::TurnedAway(reason) if !self.was_turned_away => {
                self.was_turned_away = true;
                self.unreachable = Some(reason);
                Failure::NodeDown
            }
            LinkError::TurnedAway(reason) | LinkError::Denied(reason) => {
                Failure::Refused(CoreError::denied(reason.to_string()))
            }
            LinkError::TimedOut | LinkError::Silent { was_sent: true } => Failure::NoAnswer,
            LinkError::Silent { was_sent: false } => Failure::NotSent,
            LinkError::NewStream => Failure::NewStream,
            LinkError::Full => Failure::HeldHere(congested("too many operations wait for one node")),
            LinkError::Congested => Failure::HeldHere(congested("the operation waited in the queue for too long")),
        });
        None
    }

    /// Records that the node answered with an error.
    fn refused(&mut self, error: CoreError) {
        let no_leader = matches!(error.kind(), CoreKind::NoQuorum | CoreKind::NotLeader | CoreKind::StaleEpoch);
        self.leaderless = no_leader.then(|| error.message().into());
        if !no_leader {
            self.unreachable = None;
        }
        self.last = Some(Failure::Refused(error));
    }

    /// Records that the node answered with a result.
    fn succeeded(&mut self) {
        let routing = &self.cluster.routing;
        let now = routing.time(Instant::now());
        self.attempt.succeeded(&mut routing.router(), now);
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
    fn give_up(&self, error: CoreError) -> Error {
        let error = Error::from(error);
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

fn congested(message: &'static str) -> CoreError {
    CoreError::overloaded(message, CONGESTED_RETRY_MS)
}
