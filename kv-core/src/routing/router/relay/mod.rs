//! Routes a call on a server, on behalf of a client that has no shard map. Decides which node to try, how long to wait,
//! and whether to retry on another node.
//!
//! * A call is retried on another node if [that is safe](super::resends).
//! * The outcome covers all attempts, as it does for an [`Attempt`](super::Attempt). If an earlier attempt of an async
//!   write may have been accepted, the write is resent as sync.
//! * A node or its network may hang. An attempt therefore times out after [`RESPONSE_TIMEOUT_MICROS_MIN`], and the
//!   first attempt also times out when the node has sent nothing at all for [`SILENCE_TIMEOUT_MICROS`]. The other nodes
//!   are then tried, and hints that name the unresponsive node as the leader are ignored for
//!   [`SILENCE_TIMEOUT_MICROS`]. A write without a session can only wait for the unresponsive node.
//! * The backoff between attempts is a quarter of the time since the first failure, as it is for an `Attempt`.
//! * A call that is addressed to one specific node is never sent to another.
//! * The known leader is tried first, which avoids a rejection by another node.
//! * A call finishes before its deadline, and fails as soon as an error shows that no other node could do better.
//! * A leader named in a hint is tried next, initially without a backoff. If two nodes name each other, they are tried
//!   alternately with backoffs.

use crate::{
    model::{
        error::{Error, ErrorKind},
        shard_map::ShardRow,
        types::{NodeId, Time},
    },
    routing::router::{
        OperationKind, RESPONSE_TIMEOUT_MICROS_MIN, Remedy, SILENCE_TIMEOUT_MICROS, attempt::leaderless_backoff_micros,
        resends::Resends,
    },
};

/// Maximum number of retries that follow a leader hint without a backoff.
const IMMEDIATE_REDIRECTS_MAX: u32 = 2;

/// Whether and when to retry a call after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Retry on the next node immediately.
    Immediately,
    /// Retry on the next node after a backoff of this many microseconds.
    AfterBackoff(u64),
    /// Don't retry. Return the error to the caller.
    No,
}

/// The retry state of one call that a server routes on behalf of a client.
#[derive(Clone, Debug)]
pub struct Relay {
    own: NodeId,
    deadline: Time,
    resends: Resends,
    is_local_only: bool,
    has_tried_own: bool,
    sent_at: Time,
    first_failure: Option<Time>,
    tries: u32,
    hint: Option<NodeId>,
    /// The last node that did not respond in time, and the time until which it is skipped.
    unresponsive: Option<(NodeId, Time)>,
}

impl Relay {
    /// Creates the retry state for a call that arrived at node `own`. If `is_local_only` is set, the call is never sent
    /// to another node.
    #[must_use]
    pub fn new(own: NodeId, deadline: Time, kind: OperationKind, is_local_only: bool) -> Self {
        Self {
            own,
            deadline,
            resends: Resends::new(kind),
            is_local_only,
            has_tried_own: false,
            sent_at: Time(0),
            first_failure: None,
            tries: 0,
            hint: None,
            unresponsive: None,
        }
    }

    /// Sets the node to try first, such as the known leader of the call's shard.
    #[must_use]
    pub fn with_leader_hint(self, leader: Option<NodeId>) -> Self {
        Self { hint: leader, ..self }
    }

    /// Returns the node to try next, and the response timeout in microseconds. The timeout only matters for remote
    /// nodes, since the local node always responds.
    ///
    /// The known or hinted leader is preferred. Failing that, the local node is tried once if it has a replica. After
    /// that, the shard's replicas are tried in round-robin order.
    pub fn next(&mut self, row: &ShardRow, now: Time) -> (NodeId, u64) {
        self.sent_at = now;
        (self.node(row, now), self.resends.timeout_micros(self.deadline.micros_since(now)))
    }

    /// Returns whether the caller should fail the current attempt with a `Timeout` once its node has sent nothing for
    /// [`SILENCE_TIMEOUT_MICROS`].
    #[must_use]
    pub fn aborts_on_silence(&self) -> bool {
        self.resends.aborts_on_silence()
    }

    fn node(&self, row: &ShardRow, now: Time) -> NodeId {
        if self.is_local_only {
            return self.own;
        }
        if let Some(hint) = self.hint {
            return hint;
        }
        if !self.has_tried_own && row.replica_on(self.own).is_some() {
            return self.own;
        }
        let nodes = row.replicas.iter().map(|place| place.node).cycle();
        let mut nodes = nodes.skip(self.tries as usize % row.replicas.len().max(1)).take(row.replicas.len());
        nodes.find(|node| !self.is_skipped(*node, now)).unwrap_or(self.own)
    }

    /// Records a failed attempt, and returns whether and when to retry. `error` is either the node's response or the
    /// reason why there was none.
    pub fn failed(&mut self, node: NodeId, error: &Error, now: Time) -> Retry {
        self.resends.record(error.outcome());

        // A node that was slow to fail counts as unresponsive whatever its error, so that the next attempts try the
        // other nodes first.
        let waited = now.micros_since(self.sent_at);
        let is_unresponsive =
            node != self.own && (error.kind() == ErrorKind::Timeout || waited >= RESPONSE_TIMEOUT_MICROS_MIN);
        if is_unresponsive {
            self.resends.unanswered = self.resends.unanswered.saturating_add(1);
            self.unresponsive = Some((node, now.plus_micros(SILENCE_TIMEOUT_MICROS)));
        }
        // The other nodes may have elected a leader during the wait, so restart the backoff for the leader search.
        if is_unresponsive && self.resends.unanswered == 1 {
            self.first_failure = Some(now);
        }
        let backoff = leaderless_backoff_micros(now.micros_since(*self.first_failure.get_or_insert(now)));

        // The call could not be sent because too many others are queued for the unresponsive node. Don't treat that as
        // overload.
        let is_stuck = is_unresponsive && error.kind() == ErrorKind::Overloaded;
        let elsewhere = is_stuck || matches!(Remedy::of(error.kind()), Remedy::AnotherNode | Remedy::FreshMap);
        let is_in_time = now.plus_micros(backoff) < self.deadline;
        if self.is_local_only || !elsewhere || !self.resends.may_resend() || !is_in_time {
            return Retry::No;
        }

        // Only follow the first few hints immediately. Otherwise two nodes that name each other would cause a busy
        // loop.
        self.tries = self.tries.saturating_add(1);
        self.has_tried_own |= node == self.own;
        self.hint = error.leader().filter(|leader| *leader != node && !self.is_skipped(*leader, now));
        if self.hint.is_some() && self.tries <= IMMEDIATE_REDIRECTS_MAX {
            Retry::Immediately
        } else {
            Retry::AfterBackoff(backoff)
        }
    }

    /// Returns whether the write must now be sent as sync, even if the client requested async, because an earlier
    /// attempt may have taken effect. The token returned for an async write only tracks the durability of the last
    /// attempt.
    #[must_use]
    pub fn must_be_sync(&self) -> bool {
        self.resends.may_have_applied
    }

    /// Converts the last attempt's error into the error for the whole call. Its outcome is `Unknown` if any attempt of
    /// a write may have taken effect, and `NotApplied` otherwise, including for all reads.
    ///
    /// A conflict is returned unchanged. It is the result of the write's first execution, even if it was a retry that
    /// received it.
    #[must_use]
    pub fn give_up(&self, error: Error) -> Error {
        match error.kind() {
            ErrorKind::Conflict => error,
            _ => self.resends.with_outcome(error),
        }
    }

    /// Returns whether `node` is the most recent node that did not respond in time.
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
