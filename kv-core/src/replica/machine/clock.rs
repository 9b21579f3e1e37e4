//! A replica's estimate of its shard's time, the clock by which keys with a TTL expire.
//!
//! Every replica counts forward from the newest log entry that contains a time, using its node's steady (monotonic)
//! clock. A leader writes its estimate into each entry that needs a time. The shard's time therefore keeps advancing
//! across elections, and stands still while all replicas are down.
//!
//! A replica that just restarted or was lagging applies that entry late. From cluster level 3 on, it therefore requests
//! the other replicas' estimates and adopts the highest. It does so after each state load until its leader responds,
//! and again when it is elected.
//!
//! Invariant: no key expires early. An estimate is never further ahead of the newest time in the log than that entry's
//! real age, because:
//! - A follower starts counting when it applies an entry, which is after the leader created it.
//! - A leader doesn't write a time until it has applied all entries from earlier terms.
//! - Another replica's estimate is only adopted if both count from the same entry and no later time is pending. A later
//!   entry may have set the shard's time back, and TTLs may be counted from that time.

use std::collections::BTreeMap;

use crate::{
    model::{
        command::begins_with_time,
        level::Level,
        types::{LogIndex, LogTime, NodeId, Term, Time},
    },
    replica::consensus::Consensus,
    state::ShardState,
    turn::{
        Context,
        message::{PeerMessage, TimeReport},
    },
};

/// Number of ticks that a new leader waits for another replica's estimate of the shard's TTL clock before falling back
/// to its own estimate. The request is resent on each tick.
const LEADER_WAIT_TICKS: u64 = 4;
/// Number of ticks after which a follower resends its request for time estimates.
const FOLLOWER_RESEND_TICKS: u64 = 10;

/// An estimate of the shard's time as of a given instant on the node's steady clock.
#[derive(Clone, Copy, Debug, Default)]
struct Estimate {
    time: LogTime,
    at: Time,
    /// The applied log index at the time of this estimate of the shard's TTL clock. The estimate stays valid until the
    /// next log entry that contains a timestamp.
    index: LogIndex,
}

impl Estimate {
    fn of(state: &ShardState, steady: Time) -> Self {
        Self { time: state.time(), at: steady, index: state.applied().0 }
    }

    fn now(self, steady: Time) -> LogTime {
        LogTime(self.time.0.saturating_add(steady.micros_since(self.at)).max(1))
    }
}

/// Tracks a replica's estimate of the shard's time (the clock by which TTLs expire), and its requests for the other
/// replicas' estimates.
#[derive(Debug, Default)]
pub(super) struct ShardClock {
    own: Estimate,
    /// Other replicas' estimates of the shard's TTL clock, at most one per node. They are kept here until evaluated.
    received: BTreeMap<NodeId, Estimate>,
    /// Number of ticks spent waiting for the other replicas' estimates, or `None` if no request is pending.
    request_ticks: Option<u64>,
    /// The last term in which this replica, as the leader, asked the other replicas for their estimates of the shard's
    /// TTL clock. A term in which it has already applied a timestamp of its own also counts, since it then doesn't need
    /// to ask.
    request_term: Term,
}

impl ShardClock {
    /// Creates the shard clock for a state that was just loaded.
    pub(super) fn new(state: &ShardState, steady: Time) -> Self {
        Self { own: Estimate::of(state, steady), request_ticks: Some(0), ..Self::default() }
    }

    /// Updates the clock estimate after applying an entry that contains a timestamp. The leader that wrote the entry
    /// (`is_own`) keeps its running estimate. Otherwise its clock would fall behind by the commit latency of every
    /// entry.
    pub(super) fn observe_entry_time(&mut self, state: &ShardState, is_own: bool, steady: Time) {
        let entry_estimate = Estimate::of(state, steady);
        self.own = if is_own && self.own.now(steady) >= entry_estimate.time {
            Estimate { index: entry_estimate.index, ..self.own }
        } else {
            entry_estimate
        };
        if is_own {
            self.request_ticks = None;
            self.request_term = state.applied().1;
        }
    }

    /// Returns this replica's current estimate of the shard's time.
    pub(super) fn time(&self, steady: Time) -> LogTime {
        self.own.now(steady)
    }

    /// Returns whether the replica is waiting for the other replicas' estimates of the shard's TTL clock. A waiting
    /// leader must not write a timestamp to the log, because that would invalidate those estimates.
    pub(super) fn awaits_estimates(&self, state: Option<&ShardState>) -> bool {
        self.request_ticks.is_some() && state.is_some_and(shares_time)
    }

    /// Returns whether a tick has nothing to do, because the replica is neither waiting for clock estimates from other
    /// replicas nor has any left to evaluate.
    pub(super) fn is_quiescent(&self, state: &ShardState) -> bool {
        self.received.is_empty() && !self.awaits_estimates(Some(state))
    }

    /// Requests the other replicas' time estimates if necessary, and evaluates those received. Called on every tick.
    pub(super) fn tick(&mut self, state: &ShardState, consensus: &Consensus, cx: &mut Context<'_>) {
        if shares_time(state) {
            let leads = consensus.leads();
            // A new leader's estimate may be behind, for example after a restart, so it queries the others once per
            // term.
            if leads && self.request_term != consensus.term() {
                self.request_ticks = Some(0);
                self.request_term = consensus.term();
            }

            // Expiry and writes with a TTL wait for the leader's request, so it ends after one response or a few ticks.
            // A follower doesn't delay anything, and keeps asking until its leader responds.
            let is_answered = |ticks: u64| ticks > 0 && !self.received.is_empty();
            let is_over = |ticks: &mut u64| {
                leads && (is_answered(*ticks) || *ticks >= LEADER_WAIT_TICKS || consensus.other_nodes().is_empty())
            };
            self.request_ticks.take_if(is_over);

            let is_due = self.request_ticks.is_some_and(|ticks| leads || ticks.is_multiple_of(FOLLOWER_RESEND_TICKS));
            self.request_ticks = self.request_ticks.map(|ticks| ticks + 1);
            if is_due {
                let report = TimeReport { wants_answer: true, ..self.report(state, cx.steady) };
                for to in consensus.other_nodes() {
                    cx.send(to, PeerMessage::Time { shard: consensus.shard(), report });
                }
            }
        }

        if !self.received.is_empty() {
            self.adopt_estimates(state.applied().0, consensus, cx.steady);
        }
    }

    /// Stores another replica's estimate of the shard's time, and responds with this replica's own if requested.
    pub(super) fn handle_report(
        &mut self,
        from: NodeId,
        report: TimeReport,
        state: &ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        if consensus.replica_on(from).is_none() {
            return;
        }
        let TimeReport { time, applied, wants_answer } = report;

        // The estimate may be for a state that this replica hasn't reached yet, so store it for a tick to evaluate.
        self.received.insert(from, Estimate { time, at: cx.steady, index: applied });

        // A follower only stops asking once its leader has responded, because other followers may be equally far
        // behind.
        self.request_ticks.take_if(|_| !wants_answer && consensus.leader() == Some(from));
        if wants_answer {
            cx.send(from, PeerMessage::Time { shard: consensus.shard(), report: self.report(state, cx.steady) });
        }
    }

    fn report(&self, state: &ShardState, steady: Time) -> TimeReport {
        debug_assert!(self.own.index <= state.applied().0, "an estimate counts from an entry that is applied");
        TimeReport { time: self.time(steady), applied: state.applied().0, wants_answer: false }
    }

    /// Advances this replica's estimate of the shard's TTL clock to the highest estimate received from another replica.
    ///
    /// An estimate is only used if it counts from the same logged timestamp as this replica's own. Estimates from
    /// replicas that are ahead of `applied` are kept for later.
    fn adopt_estimates(&mut self, applied: LogIndex, consensus: &Consensus, steady: Time) {
        // A leader adopts no estimate while an entry with a time is waiting to be applied. TTLs will count from that
        // time, and jumping ahead of it would expire their keys early.
        let has_time = |index| consensus.entry(LogIndex(index)).is_none_or(|entry| begins_with_time(&entry.data));
        if consensus.leads() && (applied.0 + 1..=consensus.last_index().0).any(has_time) {
            return;
        }
        let Self { own, received, .. } = self;
        received.retain(|_, other| {
            // An estimate that counts from an earlier entry may be ahead of the time from which later TTLs count.
            let is_comparable = (own.index..=applied).contains(&other.index);
            if is_comparable && other.now(steady) > own.now(steady) {
                *own = Estimate { index: own.index, ..*other };
            }
            other.index > applied
        });
    }
}

/// Returns whether the shard's replicas exchange their estimates of its TTL clock. They do if the shard has keys with a
/// TTL and its feature level supports the exchange.
fn shares_time(state: &ShardState) -> bool {
    state.has_deadlines() && state.level() >= Level::SHARED_TIME
}
