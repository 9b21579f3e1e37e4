//! Reads that must not be stale: ReadIndex (Raft thesis 6.4), one round for all reads of a turn.
//!
//! A round proves that this replica still led when it began; [`crate::turn::rounds`] has the proof. A round that a
//! change of role or term swept away is begun anew; one whose answers don't come is resent under a new number. The
//! index that it proves is raised to the last async write that this leader has acknowledged, so that callers read their
//! own.
//!
//! Invariant: a read never joins a round that has begun. It waits for one that begins later.
//!
//! Invariant: raft's own lease (`LeaseBased`) is never used. It looks at no clock, and its reads are stale under
//! partitions. Ours ([`lease`]) is off by default.

mod lease;
mod probes;

use std::collections::{BTreeMap, VecDeque};

use self::{
    lease::{Lease, LeaseRemaining},
    probes::FollowerReads,
};
use crate::{
    model::types::{Epoch, Key, LogIndex, NodeId, ReplicaId, RequestId, Term, Time},
    replica::consensus::Consensus,
    routing::{scan::PageRequest, watch::ChangesRequest},
    turn::{
        Context,
        io::{Consistency, KeyRead, MessageRefusal},
        message::ClaimedLeadership,
        settings::Settings,
    },
};

/// Rounds under way per shard; further reads wait for one to end and share the next.
const ROUNDS_MAX: usize = 4;

/// A read that waits.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) request: RequestId,
    pub(super) target: Target,
    pub(super) epoch: Option<Epoch>,
    pub(super) consistency: Consistency,
    pub(super) deadline: Time,
    /// A probe was sent for it.
    pub(super) is_probe_sent: bool,
    /// That probe, or a later one, has proven the state.
    pub(super) is_confirmed: bool,
    /// How often its lookup has missed.
    pub(super) misses: u8,
}

impl Read {
    /// The same read, once a proof that began after its arrival has taken longer than its bound on age. The state has
    /// every write that was acknowledged before the call, which satisfies any bound.
    pub(super) fn as_linearizable(&self) -> Self {
        Self { consistency: Consistency::Linearizable, ..self.clone() }
    }
}

/// The thing that is read.
#[derive(Clone, Debug)]
pub(super) enum Target {
    Key(Key, KeyRead),
    Page(Box<PageRequest>),
    Changes(Box<ChangesRequest>),
}

/// A read or a probe that waits for an index that is proven to be current.
#[derive(Clone, Debug)]
pub(super) enum Waiter {
    /// A client's read, answered here.
    Read(Read),
    /// Another replica's probe.
    Probe { from: NodeId, probe: u64 },
    /// The replica's own request, for a snapshot or a backup. No lease proves it.
    Internal(ConfirmationId),
}

/// The number of such a request. The proof of a later one holds for it too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConfirmationId(u64);

/// The reads of one replica.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Not yet in a round.
    pub(super) waiting: Vec<Waiter>,
    /// The newest probe of each node that is not yet in a round.
    probes: BTreeMap<NodeId, u64>,
    /// Under way, oldest first.
    rounds: VecDeque<Round>,
    /// The last round in which each other replica recognised this one.
    acked_rounds: BTreeMap<ReplicaId, u64>,
    lease: Lease,
    /// Ticks since the last round was sent.
    unanswered_ticks: u64,
    /// The rounds under way are to be resent.
    must_resend: bool,
    /// Proven, and not answered yet.
    pub(super) confirmed: Vec<ConfirmedRead>,
    /// Reads of bounded age whose proof was lost, or has grown too old: they get a new one from the next tick on.
    pub(super) needs_reconfirmation: Vec<Read>,
    /// The term in which the rounds were sent.
    term: Term,
    /// The state is at least as new as everything acknowledged before this time. A round or a probe has proven that.
    pub(super) fresh_as_of: Option<Time>,
    /// At a replica that does not lead.
    pub(super) follower: FollowerReads,
    last_requested: ConfirmationId,
    /// The last of the replica's own requests that is proven, with the proven index.
    pub(super) last_confirmed: (ConfirmationId, LogIndex),
}

/// A round under way.
#[derive(Debug)]
struct Round {
    number: u64,
    began_at: Time,
    /// The same moment on the node's steady clock.
    began_steady: Time,
    /// The commit index when it began.
    index: LogIndex,
    waiters: Vec<Waiter>,
}

/// The proof of a round: at this index the state was as new as the moment at which the round began.
#[derive(Debug)]
pub(super) struct ConfirmedRead {
    pub(super) index: LogIndex,
    pub(super) as_of: Time,
    pub(super) waiter: Waiter,
}

impl Reads {
    /// How many reads and probes wait.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
            + self.probes.len()
            + self.confirmed.len()
            + self.follower.waiting.len()
            + self.needs_reconfirmation.len()
            + self.rounds.iter().map(|round| round.waiters.len()).sum::<usize>()
    }

    /// Keeps only the clients' reads for which `keep` says so.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        let mut waiter = |waiter: &Waiter| match waiter {
            Waiter::Read(read) => keep(read),
            Waiter::Probe { .. } | Waiter::Internal(_) => true,
        };
        self.waiting.retain(&mut waiter);
        for round in &mut self.rounds {
            round.waiters.retain(&mut waiter);
        }
        self.confirmed.retain(|confirmed| waiter(&confirmed.waiter));
        self.needs_reconfirmation.retain(&mut keep);
        self.follower.waiting.retain(keep);
    }

    /// The clock went back: no age is known any more, and reads wait no longer than before.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.fresh_as_of = None;
        // The start times of the rounds are of the old clock. The reads get new rounds, whose age is known.
        self.reset_rounds();
        let reads = self.waiting.iter_mut().filter_map(|waiter| match waiter {
            Waiter::Read(read) => Some(read),
            Waiter::Probe { .. } | Waiter::Internal(_) => None,
        });
        for read in reads.chain(&mut self.follower.waiting).chain(&mut self.needs_reconfirmation) {
            read.deadline = read.deadline.minus_micros(micros);
        }
    }

    /// Each tick: rounds that were not answered within a heartbeat's time are resent, since messages may have been
    /// lost. Reads for which all answers came too late wait for newer ones.
    pub(super) fn tick(&mut self, heartbeat_ticks: u64, leads: bool) {
        let again = std::mem::take(&mut self.needs_reconfirmation).into_iter().map(|read| Read {
            is_probe_sent: false,
            is_confirmed: false,
            ..read
        });
        if leads {
            self.waiting.extend(again.map(Waiter::Read));
        } else {
            self.follower.waiting.extend(again);
        }
        self.unanswered_ticks += 1;
        self.must_resend = !self.rounds.is_empty() && self.unanswered_ticks >= heartbeat_ticks;
    }

    /// Role or term changed: earlier rounds and indexes prove nothing any more.
    pub(super) fn reset_rounds(&mut self) {
        point!(ReadRetried if !self.rounds.is_empty());
        point!(ConfirmedReadRetried if !self.confirmed.is_empty());
        self.acked_rounds.clear();
        self.lease.end();
        // The next leader is probed at once, and no read waits for an index that an earlier one has told.
        self.follower.cancel_probe();
        let asked: Vec<Waiter> = std::mem::take(&mut self.rounds).into_iter().flat_map(|round| round.waiters).collect();
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|confirmed| confirmed.waiter);
        for waiter in asked.into_iter().chain(confirmed) {
            match waiter {
                Waiter::Probe { from, probe } => {
                    self.probes.entry(from).or_insert(probe);
                }
                Waiter::Read(_) | Waiter::Internal(_) => self.waiting.push(waiter),
            }
        }
    }

    /// A replica that does not lead proves nothing to others: they probe the one that does.
    pub(super) fn clear_probes(&mut self) {
        self.probes.clear();
    }

    /// At the leader: has another replica's probe wait for the next round. False if it gets no index here.
    pub(super) fn queue_probe(&mut self, from: NodeId, probe: u64, consensus: &Consensus, settings: &Settings) -> bool {
        let has_capacity = consensus.leads() && self.len() < settings.waiting_requests_max;
        if has_capacity {
            // A replica that probes anew no longer waits for the answer to its last probe.
            self.probes.insert(from, probe);
        }
        has_capacity
    }

    /// At the leader: has a request of its own wait for the next round.
    ///
    /// Such requests have no deadline, and would pile up while the log stalls. So the new one replaces the earlier ones,
    /// for which its proof holds too. The oldest proven one stays, or a stream of requests could put off every answer.
    pub(super) fn request_confirmation(&mut self) -> ConfirmationId {
        let is_own = |waiter: &Waiter| matches!(waiter, Waiter::Internal(_));
        let mut is_oldest = true;
        self.waiting.retain(|waiter| !is_own(waiter));
        self.confirmed.retain(|confirmed| !is_own(&confirmed.waiter) || std::mem::take(&mut is_oldest));

        self.last_requested.0 += 1;
        self.waiting.push(Waiter::Internal(self.last_requested));
        self.last_requested
    }

    /// Whether a probe of this replica is under way.
    pub(super) fn is_probing(&self) -> bool {
        self.follower.is_probing()
    }

    /// Counts ticks that passed while no read waited.
    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.unanswered_ticks += ticks;
    }

    /// Whether no read, no round and no probe is under way.
    pub(super) fn is_idle(&self) -> bool {
        self.has_none_waiting()
            && self.rounds.is_empty()
            && self.confirmed.is_empty()
            && self.needs_reconfirmation.is_empty()
            && self.follower.waiting.is_empty()
            && !self.is_probing()
    }

    fn has_none_waiting(&self) -> bool {
        self.waiting.is_empty() && self.probes.is_empty()
    }

    /// At the leader: begins a round for the reads that wait, unless a lease proves them at once. `acknowledged` is the
    /// last index with a write that was acknowledged early.
    pub(super) fn begin_round(&mut self, acknowledged: LogIndex, consensus: &mut Consensus, cx: &mut Context<'_>) {
        if self.must_resend {
            // The round or its answers may have been lost.
            point!(RoundRetried);
            self.send_round(consensus, cx);
        }
        if self.has_none_waiting() {
            return;
        }

        if !self.can_begin_round(consensus) {
            point!(ReadWaitedForARound if self.rounds.len() >= ROUNDS_MAX);
            point!(ReadHeldUntilCommit if !consensus.has_committed_in_term());
            return;
        }

        let mut waiters = super::take_batch(&mut self.waiting);
        if !self.probes.is_empty() {
            // The replica that sent the probe waits until it has applied the proven index, and may not have heard yet
            // that it is committed.
            consensus.broadcast_commit();
            let probes = std::mem::take(&mut self.probes);
            waiters.extend(probes.into_iter().map(|(from, probe)| Waiter::Probe { from, probe }));
        }

        // Under a lease no other replica can have been elected, so the commit index is current without a round.
        let left = self.lease.remaining(cx.steady, cx.outbox.rounds.awake_since(), consensus);
        let needs_round = || waiters.iter().any(|waiter| matches!(waiter, Waiter::Internal(_)));
        if left != LeaseRemaining::Expired && consensus.term() == self.term && !needs_round() {
            point!(ReadByLease);
            cx.outbox.rounds.count_leased(waiters.len());
            assert!(cx.settings.read_lease, "reads rely on clocks only if the operator has allowed it");
            self.confirm(consensus.commit(), acknowledged, cx.now, std::mem::take(&mut waiters));

            // A lease that runs low is renewed by a round without reads, unless a round is under way already.
            if left == LeaseRemaining::OverHalf || !self.rounds.is_empty() {
                return;
            }
            point!(LeaseRenewed);
        }

        // The reads get a round of their own. One that began before they came says nothing of writes since then.
        let number = cx.outbox.rounds.next();
        let index = consensus.commit();
        let round = Round { number, began_at: cx.now, began_steady: cx.steady, index, waiters };
        assert!(
            self.rounds.back().is_none_or(|last| last.number <= number && last.index <= index),
            "a later round proves no less than an earlier one"
        );
        self.term = consensus.term();
        self.rounds.push_back(round);

        self.send_round(consensus, cx);
        // A replica without others needs no answer.
        self.complete_rounds(acknowledged, consensus);
    }

    /// Adds this shard to the round that the node sends at the end of this turn. An answer to it proves the rounds
    /// before it as well.
    fn send_round(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.must_resend = false;
        self.unanswered_ticks = 0;
        let shard = consensus.shard();
        let term = consensus.term();
        for (replica, node) in consensus.configuration().nodes.iter().filter(|(replica, _)| **replica != consensus.id())
        {
            cx.outbox.rounds.add_claim(*node, ClaimedLeadership { shard, replica: *replica, term });
        }
    }

    /// Whether reads wait, and a round may be begun for them. Before its first commit in its term a leader does not
    /// know what is committed.
    pub(super) fn can_begin_round(&self, consensus: &Consensus) -> bool {
        consensus.leads()
            && !self.has_none_waiting()
            && self.rounds.len() < ROUNDS_MAX
            && consensus.has_committed_in_term()
    }

    /// The replica on another node recognised this one in a round: true if that proves anything that was not proven
    /// before.
    ///
    /// # Errors
    /// If no honest node says so.
    pub(super) fn record_round_ack(
        &mut self,
        from: NodeId,
        number: u64,
        lease_micros: u64,
        acknowledged: LogIndex,
        consensus: &Consensus,
    ) -> Result<bool, MessageRefusal> {
        let Some(replica) = consensus.replica_on(from) else {
            return Err(MessageRefusal::SenderNotInGroup);
        };
        if !consensus.leads() || consensus.term() != self.term {
            // The answer is for a leadership that has ended, and proves nothing about the present one.
            point!(StaleRoundConfirmed);
            return Ok(false);
        }
        // An answer counts for its round and those before it. A later round may have begun after the voter's answer.
        if let Some(round) = self.rounds.iter().rfind(|round| round.number <= number) {
            self.lease.grant(replica, round.began_steady, lease_micros);
        }
        let last = self.acked_rounds.entry(replica).or_default();
        *last = number.max(*last);

        Ok(self.complete_rounds(acknowledged, consensus))
    }

    /// Ends the rounds that a majority has answered; true if there are any. Their reads may be answered once the index
    /// is applied.
    fn complete_rounds(&mut self, acknowledged: LogIndex, consensus: &Consensus) -> bool {
        assert!(consensus.leads() && consensus.term() == self.term, "answers count only in the term of their round");
        assert!(consensus.has_committed_in_term(), "a leader's commit index is current only after its first commit");

        let mut has_confirmed = false;

        // An answer counts for all earlier rounds too. So the first round without a majority ends the search.
        while let Some(round) = self.rounds.front() {
            let recognised = &self.acked_rounds;
            let is_confirmed = consensus.configuration().is_majority(|replica| {
                replica == consensus.id() || recognised.get(&replica).is_some_and(|last| *last >= round.number)
            });
            if !is_confirmed {
                break;
            }

            has_confirmed = true;
            let Some(Round { began_at: as_of, index, waiters, .. }) = self.rounds.pop_front() else { break };
            self.confirm(index, acknowledged, as_of, waiters);
        }
        has_confirmed
    }

    /// This replica led at `as_of`, and had committed up to `index`.
    fn confirm(&mut self, index: LogIndex, acknowledged: LogIndex, as_of: Time, waiters: Vec<Waiter>) {
        point!(ReadWaitedForAsync if acknowledged > index);
        // A caller that was told "accepted" must read its write, which may not be committed yet.
        let index = index.max(acknowledged);
        self.confirmed.extend(waiters.into_iter().map(|waiter| ConfirmedRead { index, as_of, waiter }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_own_requests_that_wait_for_a_stalled_log_only_the_oldest_and_the_newest_stay() {
        let mut reads = Reads::default();
        for index in 1..=10 {
            reads.request_confirmation();
            let waiters = std::mem::take(&mut reads.waiting);
            reads.confirm(LogIndex(index), LogIndex(0), Time::default(), waiters);
        }

        let indexes: Vec<_> = reads.confirmed.iter().map(|confirmed| confirmed.index).collect();
        assert_eq!(indexes, [LogIndex(1), LogIndex(10)]);
    }
}
