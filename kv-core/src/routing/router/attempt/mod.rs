//! Decides the steps of one operation: the first attempt, and the reaction to each failure.
//!
//! * An operation ends before its deadline. It is sent only before the deadline, and waits only if the wait ends before
//!   it.
//! * The outcome covers all attempts: it is `NotApplied` only if that is certain for each of them. There is one
//!   exception: a `Conflict` to a write in a session comes from the session's table. It is the answer to the first run,
//!   whichever attempt received it.
//! * A write without a session is sent again only if all earlier attempts certainly had no effect. Any other operation
//!   may always be sent again.
//! * A token identifies one attempt, and says nothing about earlier ones. So an async write of which an earlier attempt
//!   may have been accepted is sent again as sync ([`Attempt::must_be_sync`]). Because of its session stamp, the answer
//!   is then the final one.
//! * A write whose session has expired continues in a new session if it certainly had no effect ([`Decision::Renew`]).
//!   Otherwise it ends with an unknown outcome, because the new session could not prevent a second run.
//! * Invariant: the caller's own choices say nothing about a node. A short deadline, or a long local queue for the
//!   node, does not keep other operations from it. A node is considered down if a connection fails, or if it was asked and no
//!   message at all has come from it for [`RESPONSE_TIMEOUT_MICROS_MIN`].
//! * A read that any replica may answer tries those in the client's zone first.
//! * Hints from nodes are followed, but in one round each node is asked once, and at most [`SENDS_PER_ROUND_MAX`]
//!   attempts are made. After each round the operation waits, between [`BACKOFF_MICROS_MIN`] and [`BACKOFF_MICROS_MAX`], and
//!   half of the wait is random. While the shard has no leader, it waits a quarter of the time since its first failure.
//!   While a node refuses it for other reasons, such as overload, the wait doubles.
//! * A frozen node keeps its connections. So the first attempt also ends when the node has sent nothing at all for
//!   [`SILENCE_TIMEOUT_MICROS`] ([`Attempt::ends_at_silence`]). The operation then asks only other nodes for as long again, or
//!   until that node answers. A node that answers other operations keeps its full time, so overload causes no further
//!   retries.

use crate::{
    model::{
        error::{Error, ErrorKind, Outcome},
        types::{Epoch, NodeId, ShardId, Time},
    },
    routing::router::{Destination, Remedy, Router, Target, jittered},
};

/// Most attempts of one operation before it waits.
pub const SENDS_PER_ROUND_MAX: u32 = 8;
/// Wait after the first round, in microseconds, before jitter.
pub const BACKOFF_MICROS_MIN: u64 = 5_000;
/// Longest wait after a round, in microseconds, unless a node asks for more.
pub const BACKOFF_MICROS_MAX: u64 = 200_000;
/// Shortest wait of an operation that is held back because a node is overloaded, in microseconds.
const THROTTLED_BACKOFF_MICROS: u64 = 50_000;
/// The wait that the error of such an operation asks for. The attempt has done the waiting itself.
const NO_WAIT_MS: u64 = 0;

/// Time to wait for the answer to the first attempt, in microseconds, if the operation may be sent again. It doubles
/// with each unanswered attempt.
pub const RESPONSE_TIMEOUT_MICROS_MIN: u64 = 1_000_000;

/// A node that has sent nothing for so many microseconds may be frozen. By default its followers then elect another
/// leader.
pub const SILENCE_TIMEOUT_MICROS: u64 = 500_000;

/// The wait of an operation that has looked for a leader for so long. It finds the new leader at most a quarter later
/// than it could have.
pub(super) fn leaderless_backoff_micros(searched_micros: u64) -> u64 {
    (searched_micros / 4).clamp(BACKOFF_MICROS_MIN, BACKOFF_MICROS_MAX)
}

/// The kind of an operation, which decides whether it may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OperationKind {
    /// A read at the leader.
    Read,
    /// A read at any replica.
    ReadAnywhere,
    /// A write without a session. If it is sent twice, it may run twice.
    Write,
    /// A write in a session, or the opening of a session. It can safely be sent twice.
    SessionWrite,
}

/// The result of the last decision.
#[derive(Clone, Copy, Debug)]
pub enum LastResult<'a> {
    /// There was no decision, or it was to wait. After a [`Decision::Send`] it counts as [`LastResult::NoAnswer`].
    Nothing,
    /// The node answered with an error.
    Refused(&'a Error),
    /// The operation was not sent, because the local queue for the node is too long. The error says how long to wait.
    LocalQueueFull(&'a Error),
    /// The node could not be reached. The operation was not sent.
    NodeDown,
    /// The operation could not be sent within the time that the decision gave.
    NotSent,
    /// The connection broke after the operation was sent, or may have been.
    ConnectionLost,
    /// No answer came within the time that the decision gave.
    NoAnswer,
}

/// The next step of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Send the operation.
    Send {
        /// The node to ask.
        node: NodeId,
        /// The shard.
        shard: ShardId,
        /// The epoch of the shard's row.
        epoch: Epoch,
        /// Longest time to wait for an answer before the next decision. It never ends after the deadline.
        answer_micros_max: u64,
    },
    /// Wait for this time, or until a map has been taken, before the next decision.
    Wait {
        /// The time in microseconds, at least 1.
        micros: u64,
    },
    /// The session has expired, and the write certainly had no effect. Give it a stamp in another session, then ask for
    /// the next decision with [`LastResult::Nothing`].
    Renew,
    /// The operation has failed. The outcome of the error covers all its attempts.
    GiveUp(Error),
}

/// One operation, with the state of its attempts.
#[derive(Clone, Debug)]
pub struct Attempt {
    kind: OperationKind,
    destination: Destination,
    deadline: Time,
    /// Whether an earlier attempt may have taken effect.
    unknown: bool,
    sent: Option<SentRequest>,
    /// Nodes that need not be asked again in this round. At most one entry for an attempt.
    tried: Vec<NodeId>,
    sends_in_round: u32,
    /// How often the wait has doubled.
    doublings: u32,
    unanswered: u32,
    first_failure: Option<Time>,
    /// The last node that left an attempt unanswered for long, and the end of that attempt.
    unresponsive: Option<(NodeId, Time)>,
    /// The last failure, for the error at the deadline.
    last_error: Option<Error>,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    node: NodeId,
    shard: ShardId,
    at: Time,
}

/// The reaction to a failure.
enum Reaction {
    Retry,
    Renew,
    Wait { micros_min: u64 },
    GiveUp(Error),
}

impl Attempt {
    /// An operation that has not been sent yet.
    #[must_use]
    pub fn new(kind: OperationKind, destination: Destination, deadline: Time) -> Self {
        Self {
            kind,
            destination,
            deadline,
            unknown: false,
            sent: None,
            tried: Vec::new(),
            sends_in_round: 0,
            doublings: 0,
            unanswered: 0,
            first_failure: None,
            unresponsive: None,
            last_error: None,
        }
    }

    /// Decides the next step, given the result of the last one. `random` is 64 random bits, used to spread load and
    /// waits.
    #[must_use]
    pub fn next(&mut self, router: &mut Router, last: LastResult<'_>, now: Time, random: u64) -> Decision {
        if self.sent.is_some() {
            self.first_failure.get_or_insert(now);
        }

        let asked = self.sent.map(|sent| sent.node);
        let reaction = match (last, self.sent.take()) {
            (_, None) => Reaction::Retry,
            (LastResult::Refused(error), Some(sent)) => self.refused(router, sent, error, now),
            (LastResult::LocalQueueFull(error), Some(_)) => {
                self.last_error = Some(error.clone());
                Reaction::Wait { micros_min: micros(error) }
            }
            // A caller that reports nothing after an attempt does not know its result.
            (failure, Some(sent)) => self.failed(router, sent, failure, now, random),
        };
        if let Some(node) = asked.filter(|node| self.kind == OperationKind::ReadAnywhere && self.tried.contains(node)) {
            router.read_failed_at(node, now);
        }

        match reaction {
            Reaction::GiveUp(error) => Decision::GiveUp(error),
            _ if now >= self.deadline => Decision::GiveUp(self.deadline_error()),
            Reaction::Wait { micros_min } => self.back_off(micros_min, now, random),
            Reaction::Renew => {
                self.tried.clear();
                Decision::Renew
            }
            Reaction::Retry => self.send(router, now, random),
        }
    }

    /// Whether the caller should end this attempt once the node has sent nothing for [`SILENCE_TIMEOUT_MICROS`], counted from
    /// the sending at the earliest. It then reports [`LastResult::NoAnswer`] or [`LastResult::NotSent`].
    #[must_use]
    pub fn ends_at_silence(&self) -> bool {
        self.kind != OperationKind::Write && self.unanswered == 0
    }

    /// Records that the last attempt succeeded.
    pub fn succeeded(&mut self, router: &mut Router, now: Time) {
        if let Some(sent) = self.sent.take() {
            router.node_answered(sent.node, now);
            router.record_admission(sent.node, false, now);
            // Any replica answers such a read, so its success does not show who leads.
            if self.kind != OperationKind::ReadAnywhere {
                router.record_leader(sent.shard, sent.node);
            }
        }
    }

    /// Replaces a [`Decision::Send`] that the caller must not carry out, because the write's session is from before a
    /// [restore](Router::restores). An answer in that session might be the one to another client's write.
    #[must_use]
    pub fn session_dropped(&mut self) -> Decision {
        self.sent = None;
        self.tried.clear();
        if self.unknown {
            let message = "the cluster was restored from a copy while the write was in flight";
            return Decision::GiveUp(Error::unknown(ErrorKind::SessionExpired, message));
        }
        Decision::Renew
    }

    /// Whether an earlier attempt of this write may have taken effect. The current attempt is not counted.
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.unknown
    }

    /// Whether a write must now be sent as sync, even if its caller asked for async.
    #[must_use]
    pub fn must_be_sync(&self) -> bool {
        self.unknown
    }

    fn refused(&mut self, router: &mut Router, sent: SentRequest, error: &Error, now: Time) -> Reaction {
        router.node_answered(sent.node, now);
        router.record_admission(sent.node, error.kind() == ErrorKind::Overloaded, now);

        // A conflict is the answer to the first run, so no doubt about earlier attempts is added to it.
        if error.kind() == ErrorKind::Conflict {
            return Reaction::GiveUp(error.clone());
        }

        self.record_outcome(error.outcome());
        self.last_error = Some(error.clone());
        let may_retry = self.may_resend();

        // The router takes the hints even if this operation ends here, because later operations need them too.
        let moved = error.row().is_some_and(|row| router.update_row(row));
        if let Some(leader) = error.leader().filter(|leader| *leader != sent.node) {
            router.record_leader(sent.shard, leader);
        }

        if !may_retry {
            return Reaction::GiveUp(self.with_operations_outcome(error.clone()));
        }

        match Remedy::of(error.kind()) {
            // The deadline was the caller's choice. The node may well answer others in time.
            Remedy::AnotherNode
                if error.kind() == ErrorKind::Timeout && now.micros_since(sent.at) < RESPONSE_TIMEOUT_MICROS_MIN =>
            {
                self.tried.push(sent.node);
                Reaction::Retry
            }
            Remedy::AnotherNode => {
                self.skip_node(router, sent);
                Reaction::Retry
            }
            // The refusal has brought a newer row, so the next attempt need not wait for a map.
            Remedy::FreshMap if moved => Reaction::Retry,
            Remedy::FreshMap => {
                router.map_wanted = true;
                Reaction::Wait { micros_min: 0 }
            }
            Remedy::Backoff => {
                // A leader with a full disk gives up its leadership.
                if error.kind() == ErrorKind::DiskFull {
                    router.clear_leader(sent.shard, sent.node);
                }
                Reaction::Wait { micros_min: micros(error) }
            }
            // A new session knows nothing of earlier attempts, and would run an uncertain write a second time.
            Remedy::NewSession if self.kind == OperationKind::SessionWrite && !self.unknown => {
                point!(SessionRenewed);
                Reaction::Renew
            }
            Remedy::NewSession | Remedy::Nothing => Reaction::GiveUp(self.with_operations_outcome(error.clone())),
        }
    }

    fn failed(
        &mut self,
        router: &mut Router,
        sent: SentRequest,
        failure: LastResult<'_>,
        now: Time,
        random: u64,
    ) -> Reaction {
        let node = sent.node;
        let (outcome, message) = match failure {
            LastResult::NodeDown => (Outcome::NotApplied, format!("node {node} can't be reached")),
            LastResult::NotSent => (Outcome::NotApplied, format!("it could not be sent to node {node} in time")),
            LastResult::ConnectionLost => {
                (Outcome::Unknown, format!("the connection to node {node} broke before the response"))
            }
            _ => (Outcome::Unknown, format!("node {node} did not answer in time")),
        };

        self.record_outcome(outcome);
        let problem = Error::unknown(ErrorKind::Timeout, message);
        let is_down = if matches!(failure, LastResult::NodeDown | LastResult::ConnectionLost) {
            router.node_failed(node, now, random);
            // It may have restarted at another address, or have left the cluster, and all other nodes of this row with
            // it.
            router.map_wanted = true;
            true
        } else {
            self.unanswered = self.unanswered.saturating_add(1);
            if now.micros_since(sent.at) >= SILENCE_TIMEOUT_MICROS {
                self.unresponsive = Some((node, now));
                self.reset_tried_after_first_timeout(now);
            }
            router.record_timeout(node, sent.at, now, random)
        };

        if is_down {
            self.skip_node(router, sent);

            // An operation that has no time left, or whose caller has given up, can't look for the new leader. The next
            // one may come after the node's pause, and must not begin with that node again.
            let was_cut_short = now >= self.deadline || now.micros_since(sent.at) < SILENCE_TIMEOUT_MICROS;
            if was_cut_short && matches!(failure, LastResult::NoAnswer | LastResult::NotSent) {
                router.guess_leader_after(sent.shard, node);
            }
        } else {
            // Only this operation was slow, or its time was short. It tries another node, but the known leader is kept:
            // if there is a new one, the next operations learn it soon enough, and if not, they would all ask other
            // nodes for nothing.
            self.tried.push(node);
        }

        point!(UncertainWriteResent if self.unknown && self.may_resend());
        if !self.may_resend() {
            point!(UncertainWriteGivenUp);
            return Reaction::GiveUp(self.with_operations_outcome(problem));
        }
        self.last_error = Some(problem);
        Reaction::Retry
    }

    /// The others may have elected a leader meanwhile, so their earlier answers are out of date. This happens only
    /// once, or two silent nodes could keep the operation from a third.
    fn reset_tried_after_first_timeout(&mut self, now: Time) {
        if self.unanswered == 1 {
            self.tried.clear();
            self.first_failure = Some(now);
        }
    }

    fn send(&mut self, router: &mut Router, now: Time, random: u64) -> Decision {
        // The usual case: the first attempt of a round goes to the leader. The packed routes find it without a look at
        // the rows.
        if let Destination::Position(position) = self.destination
            && self.kind != OperationKind::ReadAnywhere
            && self.sends_in_round == 0
            && let Some(target) = router.first_choice(position)
            && router.backoff_micros(target.node, now) == 0
            && !self.skips(target.node, router, now)
        {
            return self.send_to(target, router, now, random);
        }

        let Some(row) = router.row(self.destination) else {
            router.map_wanted = true;
            return self.back_off(0, now, random);
        };
        let shard = row.shard;
        let epoch = row.epoch;
        let count = row.replicas.len();

        // A read that any replica may answer begins at a random one, which spreads the load. All others begin at the
        // leader.
        let (leader, start) = match self.kind {
            OperationKind::ReadAnywhere => (None, random as usize % count),
            _ => (router.leader(shard), 0),
        };
        let replicas = row.replicas.iter().map(|place| place.node).cycle().skip(start).take(count);
        let is_untried = |node: &NodeId| !self.tried.contains(node) && !self.skips(*node, router, now);
        let untried = leader.into_iter().chain(replicas).filter(is_untried);
        let pauses = untried.map(|node| (router.backoff_micros(node, now), node));
        let mut ready = pauses.clone().filter(|(pause, _)| *pause == 0).map(|(_, node)| node);
        let chosen = match self.kind {
            OperationKind::ReadAnywhere => router.nearest(ready, now, random / count as u64),
            _ => ready.next(),
        };

        let Some(node) = chosen.filter(|_| self.sends_in_round < SENDS_PER_ROUND_MAX) else {
            // If only failed nodes are left, wait until the first of them is due.
            let due = pauses.map(|(pause, _)| pause).min().unwrap_or(0);
            let micros_min = if self.tried.is_empty() { due } else { 0 };
            let searched_micros = now.micros_since(*self.first_failure.get_or_insert(now));
            return self.wait(leaderless_backoff_micros(searched_micros), micros_min, now, random);
        };

        self.send_to(Target { shard, epoch, node }, router, now, random)
    }

    /// Whether a node has just left this operation unanswered, and has sent nothing since.
    fn skips(&self, node: NodeId, router: &Router, now: Time) -> bool {
        self.unresponsive.is_some_and(|(silent, since)| {
            silent == node && now.micros_since(since) < SILENCE_TIMEOUT_MICROS && !router.answered_since(node, since)
        })
    }

    fn send_to(
        &mut self,
        Target { shard, epoch, node }: Target,
        router: &mut Router,
        now: Time,
        random: u64,
    ) -> Decision {
        if router.should_throttle(node, now, random) {
            let what = format!("node {node} is overloaded, so requests to it are throttled for a while");
            self.last_error = Some(Error::overloaded(what, NO_WAIT_MS));
            return self.back_off(THROTTLED_BACKOFF_MICROS, now, random);
        }

        debug_assert!(now < self.deadline, "an operation is sent only before its deadline");
        router.begin_trial(node, now);
        self.sends_in_round += 1;
        self.sent = Some(SentRequest { node, shard, at: now });

        // A write without a session can't be repeated once it may have arrived, so ending its attempt early would gain
        // nothing.
        let remaining = self.deadline.micros_since(now);
        let answer_micros_max = match self.kind {
            OperationKind::Write => remaining,
            _ => remaining.min(RESPONSE_TIMEOUT_MICROS_MIN << self.unanswered.min(10)),
        };
        Decision::Send { node, shard, epoch, answer_micros_max }
    }

    /// Ends the round, and waits twice as long as the last time.
    fn back_off(&mut self, micros_min: u64, now: Time, random: u64) -> Decision {
        let micros = (BACKOFF_MICROS_MIN << self.doublings.min(10)).min(BACKOFF_MICROS_MAX);
        self.doublings = self.doublings.saturating_add(1);
        self.wait(micros, micros_min, now, random)
    }

    /// Ends the round, and waits about `micros` before the next one.
    fn wait(&mut self, micros: u64, micros_min: u64, now: Time, random: u64) -> Decision {
        // The wait that a node asks for is extended, never shortened, so that operations that were refused together
        // don't return together.
        let micros = jittered(micros, random).max(micros_min.saturating_add(random % (micros_min / 4 + 1)));
        if micros >= self.deadline.micros_since(now) {
            return Decision::GiveUp(self.deadline_error());
        }
        self.tried.clear();
        self.sends_in_round = 0;
        debug_assert!(micros > 0 && micros >= micros_min, "an operation waits at least as long as a node has asked");
        Decision::Wait { micros }
    }

    fn skip_node(&mut self, router: &mut Router, sent: SentRequest) {
        router.clear_leader(sent.shard, sent.node);
        self.tried.push(sent.node);
    }

    fn record_outcome(&mut self, outcome: Outcome) {
        let is_write = matches!(self.kind, OperationKind::Write | OperationKind::SessionWrite);
        self.unknown |= is_write && outcome == Outcome::Unknown;
    }

    fn may_resend(&self) -> bool {
        !(self.unknown && self.kind == OperationKind::Write)
    }

    fn with_operations_outcome(&self, error: Error) -> Error {
        error.with_outcome(if self.unknown { Outcome::Unknown } else { Outcome::NotApplied })
    }

    fn deadline_error(&self) -> Error {
        let error = match &self.last_error {
            // These errors say more than that the time ran out.
            Some(error) if matches!(error.kind(), ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Corrupt) => {
                error.clone()
            }
            Some(error) => {
                Error::unknown(ErrorKind::Timeout, format!("no success before the deadline; last: {}", error.message()))
            }
            None => Error::unknown(ErrorKind::Timeout, "no node could be contacted before the deadline"),
        };
        self.with_operations_outcome(error)
    }
}

fn micros(error: &Error) -> u64 {
    error.retry_after_ms().unwrap_or(0).saturating_mul(1_000)
}

#[cfg(test)]
mod tests;
