//! Retry logic for one operation: where to send the first attempt, and how to react to each failure.
//!
//! * An operation finishes before its deadline. It is only sent before the deadline, and only backs off if the backoff
//!   ends before the deadline.
//! * The outcome covers all attempts: it is `NotApplied` only if that is certain for every attempt. The one exception
//!   is a `Conflict` for a write in a session, which comes from the session's table. It is the result of the first
//!   execution, whichever attempt received it.
//! * A write without a session is only resent if all earlier attempts certainly had no effect. Any other operation can
//!   always be resent.
//! * An async write's token identifies one attempt, and says nothing about earlier ones. If an earlier attempt may have
//!   been accepted, the write is therefore resent as sync ([`Attempt::must_be_sync`]). Its session stamp (idempotency
//!   key) then ensures that the response is final.
//! * A write whose session has expired continues in a new session if it certainly had no effect ([`Decision::Renew`]).
//!   Otherwise it fails with an unknown outcome, because the new session could not deduplicate it.
//! * Invariant: the caller's own choices don't affect a node's health. A short deadline, or a long local queue for the
//!   node, doesn't stop other operations from using it. A node is considered down if a connection fails, or if it was
//!   sent a request and no message at all has arrived from it for [`RESPONSE_TIMEOUT_MICROS_MIN`].
//! * A read that any replica can serve tries the replicas in the client's zone first.
//! * Routing hints from nodes are followed, but each round tries a node only once, and makes at most
//!   [`SENDS_PER_ROUND_MAX`] attempts. After each round the operation backs off for between [`BACKOFF_MICROS_MIN`] and
//!   [`BACKOFF_MICROS_MAX`], half of which is random jitter. While the shard has no leader, the backoff is a quarter of
//!   the time since the first failure. While a node rejects the operation for other reasons, such as overload, the
//!   backoff doubles each time.
//! * A frozen node keeps its connections open. The first attempt therefore also times out when the node has sent
//!   nothing at all for [`SILENCE_TIMEOUT_MICROS`] ([`Attempt::aborts_on_silence`]). The operation then only tries
//!   other nodes, for the same duration or until that node responds. A node that is responding to other operations gets
//!   the full timeout, so overload doesn't cause additional retries.

use super::resends::Resends;
use crate::{
    model::{
        error::{Error, ErrorKind, Outcome},
        types::{Epoch, NodeId, ShardId, Time},
    },
    routing::router::{Destination, Remedy, Router, Target, jittered},
};

/// Maximum number of attempts that an operation makes before it backs off.
pub const SENDS_PER_ROUND_MAX: u32 = 8;
/// Backoff after the first round of failed attempts, in microseconds, before jitter.
pub const BACKOFF_MICROS_MIN: u64 = 5_000;
/// Maximum backoff between two passes over a shard's replicas, in microseconds. A node may request a longer delay.
pub const BACKOFF_MICROS_MAX: u64 = 200_000;
/// Minimum backoff for an operation that the client throttled because a node is overloaded, in microseconds.
const THROTTLED_BACKOFF_MICROS: u64 = 50_000;
/// The retry-after hint in the error for an operation that the client throttled. It is zero because the operation has
/// already backed off.
const NO_WAIT_MS: u64 = 0;

/// Response timeout for the first attempt of a retryable operation, in microseconds. The timeout doubles after each
/// attempt that gets no response.
pub const RESPONSE_TIMEOUT_MICROS_MIN: u64 = 1_000_000;

/// How long a node may send nothing at all before the client suspects that it is frozen, in microseconds. With default
/// settings, this is also when the shards that the node leads elect a new leader.
pub const SILENCE_TIMEOUT_MICROS: u64 = 500_000;

/// Returns the backoff for an operation that has been searching for a leader for `searched_micros`. The backoff is a
/// quarter of that time, clamped to the minimum and maximum backoff. Backing off therefore adds at most about 25% to
/// the time needed to find a new leader.
pub(super) fn leaderless_backoff_micros(searched_micros: u64) -> u64 {
    (searched_micros / 4).clamp(BACKOFF_MICROS_MIN, BACKOFF_MICROS_MAX)
}

/// The kind of an operation, which determines where it is sent and whether it can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OperationKind {
    /// A read that the leader must serve.
    Read,
    /// A read that any replica can serve.
    ReadAnywhere,
    /// A write without a session. If it is sent twice, it may be applied twice.
    Write,
    /// A write in a session, or a request to open a session. It is safe to send twice.
    SessionWrite,
}

/// The result of carrying out the previous [`Decision`] for an operation.
#[derive(Clone, Copy, Debug)]
pub enum LastResult<'a> {
    /// There is no result to report, because this is the first call or the previous decision was to wait. If passed
    /// after a [`Decision::Send`], it is treated as [`LastResult::NoAnswer`].
    Nothing,
    /// The node responded with an error.
    Refused(&'a Error),
    /// The operation was not sent, because the client's queue for the node is full. The error specifies how long to
    /// wait.
    LocalQueueFull(&'a Error),
    /// The operation was not sent, because the node was unreachable.
    NodeDown,
    /// The operation could not be sent before the attempt's timeout.
    NotSent,
    /// The connection broke after the operation was sent, or may have been sent.
    ConnectionLost,
    /// No response arrived before the attempt's timeout.
    NoAnswer,
}

/// What the caller should do next for an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Send the operation to a node.
    Send {
        /// The node to send the operation to.
        node: NodeId,
        /// The shard that the operation is addressed to.
        shard: ShardId,
        /// The version (epoch) of the shard's entry in the shard map, to be sent with the request.
        epoch: Epoch,
        /// How long to wait for a response before requesting the next decision, in microseconds. Never extends past the
        /// operation's deadline.
        answer_micros_max: u64,
    },
    /// Back off for the given time, or until the shard map is updated, before requesting the next decision.
    Wait {
        /// The backoff duration in microseconds, at least 1.
        micros: u64,
    },
    /// The client's session has expired, and the write certainly had no effect. The caller must assign the write a new
    /// idempotency key in a new session, and then request the next decision with [`LastResult::Nothing`].
    Renew,
    /// Stop retrying and return this error. The error's outcome says whether any of the attempts may have taken effect.
    GiveUp(Error),
}

/// The retry state of one operation, across all of its attempts.
#[derive(Clone, Debug)]
pub struct Attempt {
    resends: Resends,
    destination: Destination,
    deadline: Time,
    is_urgent: bool,
    sent: Option<SentRequest>,
    /// The nodes to skip for the rest of this round of attempts. Each attempt adds at most one entry.
    tried: Vec<NodeId>,
    sends_in_round: u32,
    /// Number of times the exponential backoff has doubled.
    doublings: u32,
    first_failure: Option<Time>,
    /// The last node that didn't respond to an attempt within `SILENCE_TIMEOUT_MICROS`, and the time when that attempt
    /// timed out.
    unresponsive: Option<(NodeId, Time)>,
    /// The most recent failure, which is reported if the operation reaches its deadline.
    last_error: Option<Error>,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    node: NodeId,
    shard: ShardId,
    at: Time,
}

/// How an operation reacts to a failed attempt.
enum Reaction {
    Retry,
    Renew,
    Wait { micros_min: u64 },
    GiveUp(Error),
}

impl Attempt {
    /// Creates the retry state for an operation that has not been sent yet.
    #[must_use]
    pub fn new(kind: OperationKind, destination: Destination, deadline: Time) -> Self {
        Self {
            resends: Resends::new(kind),
            destination,
            deadline,
            is_urgent: false,
            sent: None,
            tried: Vec::new(),
            sends_in_round: 0,
            doublings: 0,
            first_failure: None,
            unresponsive: None,
            last_error: None,
        }
    }

    /// Exempts the operation from the client's throttling, because it is a [renewal](super::renews_key), or renewals
    /// wait for it. It still backs off if a node rejects it.
    pub fn set_urgent(&mut self) {
        self.is_urgent = true;
    }

    /// Returns whether [`Self::set_urgent`] was called.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// Decides the operation's next step, given the result of the previous one. `random` must be 64 random bits, which
    /// are used for load balancing and backoff jitter.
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
            // This includes `Nothing`: if the caller reports no result after a send, the attempt's outcome is unknown.
            (failure, Some(sent)) => self.failed(router, sent, failure, now, random),
        };
        if let Some(node) =
            asked.filter(|node| self.resends.kind == OperationKind::ReadAnywhere && self.tried.contains(node))
        {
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

    /// Returns whether the current attempt should be aborted early if its node appears frozen. A node appears frozen
    /// once it has sent nothing for [`SILENCE_TIMEOUT_MICROS`] since the later of its last message and the start of the
    /// attempt. After aborting, the caller reports [`LastResult::NoAnswer`] or [`LastResult::NotSent`].
    #[must_use]
    pub fn aborts_on_silence(&self) -> bool {
        self.resends.aborts_on_silence()
    }

    /// Records that the last attempt succeeded, and updates the router's node health and known leader.
    pub fn succeeded(&mut self, router: &mut Router, now: Time) {
        if let Some(sent) = self.sent.take() {
            router.node_answered(sent.node, now);
            router.record_admission(sent.node, false, now);
            // Any replica can serve a `ReadAnywhere`, so its success doesn't identify the leader.
            if self.resends.kind != OperationKind::ReadAnywhere {
                router.record_leader(sent.shard, sent.node);
            }
        }
    }

    /// Returns the decision that replaces a [`Decision::Send`] if the write's session was opened before a cluster
    /// [restore](Router::restores). The write must not be sent in that session. Its id may now belong to another
    /// client, so the response could be for that client's write.
    #[must_use]
    pub fn session_dropped(&mut self) -> Decision {
        self.sent = None;
        self.tried.clear();
        if self.resends.may_have_applied {
            let message = "the cluster was restored from a copy while the write was in flight";
            return Decision::GiveUp(Error::unknown(ErrorKind::SessionExpired, message));
        }
        Decision::Renew
    }

    /// Returns whether an earlier attempt of this write may have taken effect. The current attempt is not considered.
    #[must_use]
    pub fn is_uncertain(&self) -> bool {
        self.resends.may_have_applied
    }

    /// Returns whether the write must now be sent as sync, even if the caller requested async, because an earlier
    /// attempt may have taken effect.
    #[must_use]
    pub fn must_be_sync(&self) -> bool {
        self.resends.may_have_applied
    }

    fn refused(&mut self, router: &mut Router, sent: SentRequest, error: &Error, now: Time) -> Reaction {
        router.node_answered(sent.node, now);
        router.record_admission(sent.node, error.kind() == ErrorKind::Overloaded, now);

        // A conflict is the result of the write's first execution, so earlier attempts don't make its outcome
        // uncertain.
        if error.kind() == ErrorKind::Conflict {
            return Reaction::GiveUp(error.clone());
        }

        self.resends.record(error.outcome());
        self.last_error = Some(error.clone());
        let may_retry = self.resends.may_resend();

        // Update the router with the hints even if this operation gives up, because later operations need them too.
        let moved = error.row().is_some_and(|row| router.update_row(row));
        if let Some(leader) = error.leader().filter(|leader| *leader != sent.node) {
            router.record_leader(sent.shard, leader);
        }

        if !may_retry {
            return Reaction::GiveUp(self.resends.with_outcome(error.clone()));
        }

        match Remedy::of(error.kind()) {
            // The caller chose the short deadline, and the node may well respond to other operations in time.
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
            // The error included a newer row, so the next attempt doesn't have to wait for a new shard map.
            Remedy::FreshMap if moved => Reaction::Retry,
            Remedy::FreshMap => {
                router.map_wanted = true;
                Reaction::Wait { micros_min: 0 }
            }
            Remedy::Backoff => {
                // A leader with a full disk transfers its leadership away.
                if error.kind() == ErrorKind::DiskFull {
                    router.clear_leader(sent.shard, sent.node);
                }
                Reaction::Wait { micros_min: micros(error) }
            }
            // A new session can't deduplicate earlier attempts, so it could apply an uncertain write twice.
            Remedy::NewSession
                if self.resends.kind == OperationKind::SessionWrite && !self.resends.may_have_applied =>
            {
                point!(SessionRenewed);
                Reaction::Renew
            }
            Remedy::NewSession | Remedy::Nothing => Reaction::GiveUp(self.resends.with_outcome(error.clone())),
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

        self.resends.record(outcome);
        let problem = Error::unknown(ErrorKind::Timeout, message);
        let is_down = if matches!(failure, LastResult::NodeDown | LastResult::ConnectionLost) {
            router.node_failed(node, now, random);
            // Refresh the map. The node may have restarted at another address or left the cluster, possibly along with
            // all of the shard's other nodes.
            router.map_wanted = true;
            true
        } else {
            self.resends.unanswered = self.resends.unanswered.saturating_add(1);
            if now.micros_since(sent.at) >= SILENCE_TIMEOUT_MICROS {
                self.unresponsive = Some((node, now));
                self.reset_tried_after_first_timeout(now);
            }
            router.record_timeout(node, sent.at, now, random)
        };

        if is_down {
            self.skip_node(router, sent);

            // An operation that ran out of time or was cancelled can't search for the new leader. The next operation
            // may arrive after the node's backoff has ended, and must not start with that node again.
            let was_cut_short = now >= self.deadline || now.micros_since(sent.at) < SILENCE_TIMEOUT_MICROS;
            if was_cut_short && matches!(failure, LastResult::NoAnswer | LastResult::NotSent) {
                router.guess_leader_after(sent.shard, node);
            }
        } else {
            // Only this operation was slow, or its deadline was short. Try another node, but keep the known leader. If
            // there is a new leader, later operations will discover it soon enough. If there isn't, clearing it would
            // make them all try other nodes needlessly.
            self.tried.push(node);
        }

        point!(UncertainWriteResent if self.resends.may_have_applied && self.resends.may_resend());
        if !self.resends.may_resend() {
            point!(UncertainWriteGivenUp);
            return Reaction::GiveUp(self.resends.with_outcome(problem));
        }
        self.last_error = Some(problem);
        Reaction::Retry
    }

    /// Clears the list of tried nodes after the operation's first timeout, because those nodes may have elected a
    /// leader in the meantime. Later timeouts don't clear the list. If they did, two unresponsive nodes could keep the
    /// operation from ever reaching a third.
    fn reset_tried_after_first_timeout(&mut self, now: Time) {
        if self.resends.unanswered == 1 {
            self.tried.clear();
            self.first_failure = Some(now);
        }
    }

    fn send(&mut self, router: &mut Router, now: Time, random: u64) -> Decision {
        // Fast path: the first attempt of a round goes to the leader, which the packed routing table finds without
        // reading the map's rows.
        if let Destination::Position(position) = self.destination
            && self.resends.kind != OperationKind::ReadAnywhere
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

        // A read that any replica can serve starts at a random replica, to spread the load. All other operations start
        // at the leader.
        let (leader, start) = match self.resends.kind {
            OperationKind::ReadAnywhere => (None, random as usize % count),
            _ => (router.leader(shard), 0),
        };
        let replicas = row.replicas.iter().map(|place| place.node).cycle().skip(start).take(count);
        let is_untried = |node: &NodeId| !self.tried.contains(node) && !self.skips(*node, router, now);
        let untried = leader.into_iter().chain(replicas).filter(is_untried);
        let backoffs = untried.map(|node| (router.backoff_micros(node, now), node));
        let mut ready = backoffs.clone().filter(|(pause, _)| *pause == 0).map(|(_, node)| node);
        let chosen = match self.resends.kind {
            OperationKind::ReadAnywhere => router.nearest(ready, now, random / count as u64),
            _ => ready.next(),
        };

        let Some(node) = chosen.filter(|_| self.sends_in_round < SENDS_PER_ROUND_MAX) else {
            // If only failed nodes are left, wait until the first of their backoffs ends.
            let due = backoffs.map(|(pause, _)| pause).min().unwrap_or(0);
            let micros_min = if self.tried.is_empty() { due } else { 0 };
            let searched_micros = now.micros_since(*self.first_failure.get_or_insert(now));
            return self.wait(leaderless_backoff_micros(searched_micros), micros_min, now, random);
        };

        self.send_to(Target { shard, epoch, node }, router, now, random)
    }

    /// Returns whether this operation should skip `node`, because the node recently failed to respond to it and has
    /// sent nothing since.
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
        if !self.is_urgent && router.should_throttle(node, now, random) {
            let what = format!("node {node} is overloaded, so requests to it are throttled for a while");
            self.last_error = Some(Error::overloaded(what, NO_WAIT_MS));
            return self.back_off(THROTTLED_BACKOFF_MICROS, now, random);
        }

        debug_assert!(now < self.deadline, "an operation is sent only before its deadline");
        router.begin_trial(node, now);
        self.sends_in_round += 1;
        self.sent = Some(SentRequest { node, shard, at: now });

        let answer_micros_max = self.resends.timeout_micros(self.deadline.micros_since(now));
        Decision::Send { node, shard, epoch, answer_micros_max }
    }

    /// Ends the current round of attempts with an exponential backoff, twice as long as the previous one.
    fn back_off(&mut self, micros_min: u64, now: Time, random: u64) -> Decision {
        let micros = (BACKOFF_MICROS_MIN << self.doublings.min(10)).min(BACKOFF_MICROS_MAX);
        self.doublings = self.doublings.saturating_add(1);
        self.wait(micros, micros_min, now, random)
    }

    /// Ends the current round of attempts, and backs off for `micros` with jitter, but for at least `micros_min`. Gives
    /// up if the backoff would reach the deadline.
    fn wait(&mut self, micros: u64, micros_min: u64, now: Time, random: u64) -> Decision {
        // Jitter only ever extends the delay that a node requested. It keeps operations that were rejected together
        // from retrying together.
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

    fn deadline_error(&self) -> Error {
        let error = match &self.last_error {
            // These errors are more informative than a timeout.
            Some(error) if matches!(error.kind(), ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Corrupt) => {
                error.clone()
            }
            Some(error) => {
                Error::unknown(ErrorKind::Timeout, format!("no success before the deadline; last: {}", error.message()))
            }
            None => Error::unknown(ErrorKind::Timeout, "no node could be contacted before the deadline"),
        };
        self.resends.with_outcome(error)
    }
}

fn micros(error: &Error) -> u64 {
    error.retry_after_ms().unwrap_or(0).saturating_mul(1_000)
}

#[cfg(test)]
mod tests;
