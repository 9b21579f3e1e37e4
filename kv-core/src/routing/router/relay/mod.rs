//! Routes a call at a server, for a client that has no map: which node to ask, for how long, and whether to ask
//! another.
//!
//! * A call is sent to another node if it certainly had no effect, or if a second run is harmless, as for a read or a
//!   write in a session. Any other write runs at most once, because a second run could not be recognized.
//! * The outcome covers all attempts, as for an [`Attempt`](super::Attempt). An async write of which an earlier attempt
//!   may have been accepted is sent again as sync.
//! * A node or its network may hang. So an attempt ends after [`RESPONSE_TIMEOUT_MICROS_MIN`], and the first one also when the node
//!   has sent nothing at all for [`SILENCE_TIMEOUT_MICROS`]. The others are asked then, and for [`SILENCE_TIMEOUT_MICROS`] hints that
//!   the silent node leads are ignored. A write without a session can only wait for the silent node.
//! * The pause between two attempts is a quarter of the time since the first failure, as for an `Attempt`.
//! * A call that is meant for one node only is never sent to another.
//! * The known leader is asked first, which avoids a refusal by another node.
//! * A call ends before its deadline, and as soon as an error shows that no other node could do better.
//! * A leader that a node names is asked next, at first without a pause. If two nodes name each other, they are asked
//!   in turn with pauses.

use crate::{
    model::{
        error::{Error, ErrorKind, Outcome},
        shard_map::ShardRow,
        types::{NodeId, Time},
    },
    routing::router::{
        OperationKind, RESPONSE_TIMEOUT_MICROS_MIN, Remedy, SILENCE_TIMEOUT_MICROS, attempt::leaderless_backoff_micros,
    },
};

/// Number of attempts that follow a leader hint without a pause.
const IMMEDIATE_REDIRECTS_MAX: u32 = 2;

/// The next step after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Ask the next node at once.
    Immediately,
    /// Ask the next node after this number of microseconds.
    AfterBackoff(u64),
    /// Return the error to the caller.
    No,
}

/// One call, with the state of its attempts.
#[derive(Clone, Debug)]
pub struct Relay {
    own: NodeId,
    deadline: Time,
    kind: OperationKind,
    is_local_only: bool,
    asked_own: bool,
    asked_at: Time,
    first_failure: Option<Time>,
    tries: u32,
    unanswered: u32,
    /// Whether an attempt may have taken effect.
    unknown: bool,
    hint: Option<NodeId>,
    /// The last node that did not answer, and the time until which it is skipped.
    unresponsive: Option<(NodeId, Time)>,
}

impl Relay {
    /// A call that has reached the node `own`. With `is_local_only`, no other node is asked.
    #[must_use]
    pub fn new(own: NodeId, deadline: Time, kind: OperationKind, is_local_only: bool) -> Self {
        Self {
            own,
            deadline,
            kind,
            is_local_only,
            asked_own: false,
            asked_at: Time(0),
            first_failure: None,
            tries: 0,
            unanswered: 0,
            unknown: false,
            hint: None,
            unresponsive: None,
        }
    }

    /// Sets the node to ask first, such as the known leader of the call's shard.
    #[must_use]
    pub fn with_leader_hint(self, leader: Option<NodeId>) -> Self {
        Self { hint: leader, ..self }
    }

    /// The node to ask next: the leader that is known or was named; otherwise, once, this node if it has a replica;
    /// otherwise the replicas in turn. Also returns how many microseconds to wait for the answer of another node. This
    /// node itself always answers.
    pub fn next(&mut self, row: &ShardRow, now: Time) -> (NodeId, u64) {
        self.asked_at = now;
        let left = self.deadline.micros_since(now);
        let answer_micros_max = match self.kind {
            OperationKind::Write => left,
            _ => left.min(RESPONSE_TIMEOUT_MICROS_MIN << self.unanswered.min(10)),
        };
        (self.node(row, now), answer_micros_max)
    }

    /// Whether the attempt should end once its node has sent nothing for [`SILENCE_TIMEOUT_MICROS`], with a `Timeout`.
    #[must_use]
    pub fn ends_at_silence(&self) -> bool {
        self.kind != OperationKind::Write && self.unanswered == 0
    }

    fn node(&self, row: &ShardRow, now: Time) -> NodeId {
        if self.is_local_only {
            return self.own;
        }
        if let Some(hint) = self.hint {
            return hint;
        }
        if !self.asked_own && row.replica_on(self.own).is_some() {
            return self.own;
        }
        let nodes = row.replicas.iter().map(|place| place.node).cycle();
        let mut nodes = nodes.skip(self.tries as usize % row.replicas.len().max(1)).take(row.replicas.len());
        nodes.find(|node| !self.is_skipped(*node, now)).unwrap_or(self.own)
    }

    /// Records an error: the node's answer, or the reason why there is none. Returns the next step.
    pub fn failed(&mut self, node: NodeId, error: &Error, now: Time) -> Retry {
        let is_write = matches!(self.kind, OperationKind::Write | OperationKind::SessionWrite);
        self.unknown |= is_write && error.outcome() == Outcome::Unknown;

        // A node that has taken long counts as silent whatever its error, so that the next attempts try the others
        // first.
        let waited = now.micros_since(self.asked_at);
        let is_unresponsive =
            node != self.own && (error.kind() == ErrorKind::Timeout || waited >= RESPONSE_TIMEOUT_MICROS_MIN);
        if is_unresponsive {
            self.unanswered = self.unanswered.saturating_add(1);
            self.unresponsive = Some((node, now.plus_micros(SILENCE_TIMEOUT_MICROS)));
        }
        // The others may have elected a leader during that silence, so the search for it begins only now.
        if is_unresponsive && self.unanswered == 1 {
            self.first_failure = Some(now);
        }
        let pause = leaderless_backoff_micros(now.micros_since(*self.first_failure.get_or_insert(now)));

        // The call could not be sent, because too many others wait for the silent node. That is not an overload.
        let is_stuck = is_unresponsive && error.kind() == ErrorKind::Overloaded;
        let elsewhere = is_stuck || matches!(Remedy::of(error.kind()), Remedy::AnotherNode | Remedy::FreshMap);
        let is_harmless = !(self.unknown && self.kind == OperationKind::Write);
        let is_in_time = now.plus_micros(pause) < self.deadline;
        if self.is_local_only || !elsewhere || !is_harmless || !is_in_time {
            return Retry::No;
        }

        // Only the first few hints are followed at once. Two nodes that name each other would otherwise be asked in a
        // busy loop.
        self.tries = self.tries.saturating_add(1);
        self.asked_own |= node == self.own;
        self.hint = error.leader().filter(|leader| *leader != node && !self.is_skipped(*leader, now));
        if self.hint.is_some() && self.tries <= IMMEDIATE_REDIRECTS_MAX {
            Retry::Immediately
        } else {
            Retry::AfterBackoff(pause)
        }
    }

    /// Whether a write must now be sent as sync, even if its caller asked for async. A token would say nothing about
    /// earlier attempts.
    #[must_use]
    pub fn must_be_sync(&self) -> bool {
        self.unknown
    }

    /// Converts the last attempt's error to that of the call. The outcome of a read is always `NotApplied`. A conflict
    /// is the answer to the first run, whichever attempt received it.
    #[must_use]
    pub fn give_up(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::Conflict => error,
            _ => error.with_outcome(if self.unknown { Outcome::Unknown } else { Outcome::NotApplied }),
        }
    }

    /// Whether this is the last node that did not answer in time.
    #[must_use]
    pub fn is_unresponsive(&self, node: NodeId) -> bool {
        self.unresponsive.is_some_and(|(silent, _)| silent == node)
    }

    fn is_skipped(&self, node: NodeId, now: Time) -> bool {
        self.unresponsive.is_some_and(|(silent, until)| silent == node && now < until)
    }
}

#[cfg(test)]
mod tests;
