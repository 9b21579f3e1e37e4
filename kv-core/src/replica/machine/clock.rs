//! A replica's estimate of its shard's time, by which keys with deadlines become due.
//!
//! Every replica counts on from the newest entry that brings a time, by its node's steady clock. A leader writes its
//! estimate into each entry that needs one. So the time goes on over elections, and stands still while all replicas are
//! down.
//!
//! A replica that has just started, or has lagged, applies that entry late. So from level 3 on it requests their
//! estimates: after each load until its leader answers, and again when it is elected. It takes the highest.
//!
//! Invariant: no key goes early. No estimate is further ahead of the newest time in the log than that entry is old:
//! - A follower begins to count when it applies an entry, which is after its leader made it.
//! - A leader writes no time before it has applied all entries of earlier terms.
//! - Another replica's estimate counts only if both count from the same entry, and no later time is on its way. The
//!   shard's time may have fallen behind with a later entry, and deadlines may count from there.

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

/// A new leader waits so many ticks for an answer, and resends its request at each. Then it goes by its own estimate.
const LEADER_WAIT_TICKS: u64 = 4;
/// A follower resends its request after so many ticks.
const FOLLOWER_RESEND_TICKS: u64 = 10;

/// The shard's time at a moment of the node's steady clock.
#[derive(Clone, Copy, Debug, Default)]
struct Estimate {
    time: LogTime,
    at: Time,
    /// It is good for the state at this index, and until the next entry with a time.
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

/// A replica's estimate, and its questions to the others.
#[derive(Debug, Default)]
pub(super) struct ShardClock {
    own: Estimate,
    /// The estimates of other replicas that are not looked at yet; at most one for each.
    received: BTreeMap<NodeId, Estimate>,
    /// The ticks for which it has waited for answers.
    request_ticks: Option<u64>,
    /// The last term in which it has requested estimates as the leader, or had no need to.
    request_term: Term,
}

impl ShardClock {
    /// The clock of a state that was just loaded.
    pub(super) fn new(state: &ShardState, steady: Time) -> Self {
        Self { own: Estimate::of(state, steady), request_ticks: Some(0), ..Self::default() }
    }

    /// An entry has brought a time. Its own leader keeps counting, or it would lose the time that each entry takes.
    pub(super) fn observe_entry_time(&mut self, state: &ShardState, is_own: bool, steady: Time) {
        let told = Estimate::of(state, steady);
        self.own =
            if is_own && self.own.now(steady) >= told.time { Estimate { index: told.index, ..self.own } } else { told };
        if is_own {
            self.request_ticks = None;
            self.request_term = state.applied().1;
        }
    }

    /// The shard's time now, by this replica's estimate.
    pub(super) fn time(&self, steady: Time) -> LogTime {
        self.own.now(steady)
    }

    /// Whether it waits for the estimates of others. A time that a leader writes meanwhile would make them worthless.
    pub(super) fn awaits_estimates(&self, state: Option<&ShardState>) -> bool {
        self.request_ticks.is_some() && state.is_some_and(shares_time)
    }

    /// Whether a tick would do nothing here.
    pub(super) fn is_quiescent(&self, state: &ShardState) -> bool {
        self.received.is_empty() && !self.awaits_estimates(Some(state))
    }

    /// Each tick: requests the estimates of the others if it must, and takes their answers.
    pub(super) fn tick(&mut self, state: &ShardState, consensus: &Consensus, cx: &mut Context<'_>) {
        if shares_time(state) {
            let leads = consensus.leads();
            // The estimate of a new leader may be behind, for example after a restart. So it asks the others once in
            // each term.
            if leads && self.request_term != consensus.term() {
                self.request_ticks = Some(0);
                self.request_term = consensus.term();
            }

            // Expiry and writes with deadlines wait for the leader's question, so one answer or a few ticks end it. A
            // follower holds nothing up, and asks until its leader answers.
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
            self.take_estimates(state.applied().0, consensus, cx.steady);
        }
    }

    /// Takes the estimate of another replica.
    pub(super) fn take_report(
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

        // The estimate may be of a state that this replica has not reached yet, so it is kept for a tick to look at.
        self.received.insert(from, Estimate { time, at: cx.steady, index: applied });

        // A follower stops asking only when its leader has answered. Other followers may be as far behind as it is.
        self.request_ticks.take_if(|_| !wants_answer && consensus.leader() == Some(from));
        if wants_answer {
            cx.send(from, PeerMessage::Time { shard: consensus.shard(), report: self.report(state, cx.steady) });
        }
    }

    fn report(&self, state: &ShardState, steady: Time) -> TimeReport {
        debug_assert!(self.own.index <= state.applied().0, "an estimate counts from an entry that is applied");
        TimeReport { time: self.time(steady), applied: state.applied().0, wants_answer: false }
    }

    /// Goes on from the highest estimate that counts from the same entry as its own. Those of later states wait.
    fn take_estimates(&mut self, applied: LogIndex, consensus: &Consensus, steady: Time) {
        // A leader takes no estimate while an entry with a time waits to be applied. Deadlines will count from that
        // time, and a jump ahead of it would expire their keys early.
        let has_time = |index| consensus.entry(LogIndex(index)).is_none_or(|entry| begins_with_time(&entry.data));
        if consensus.leads() && (applied.0 + 1..=consensus.last_index().0).any(has_time) {
            return;
        }
        let Self { own, received, .. } = self;
        received.retain(|_, other| {
            // An estimate that counts from an earlier entry may be ahead of the time from which later deadlines count.
            let is_comparable = (own.index..=applied).contains(&other.index);
            if is_comparable && other.now(steady) > own.now(steady) {
                *own = Estimate { index: own.index, ..*other };
            }
            other.index > applied
        });
    }
}

/// Whether the replicas of a shard exchange their estimates.
fn shares_time(state: &ShardState) -> bool {
    state.has_deadlines() && state.level() >= Level::SHARED_TIME
}
