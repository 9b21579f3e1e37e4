//! Linearizable reads, using ReadIndex (Raft thesis, section 6.4) with a single round for all reads in an event loop
//! turn.
//!
//! A round confirms that this replica was still the leader when the round started. [`crate::turn::rounds`] explains
//! why. A round that is cancelled by a change of role or term is restarted, and a round that gets no acknowledgements
//! is resent with a new number. The read index is raised to the last async write that this leader has acknowledged, so
//! that clients can read their own writes.
//!
//! Invariant: a read never joins a round that has already started. It waits for a later one.
//!
//! Invariant: raft's own lease mode (`LeaseBased`) is never used. It doesn't check a clock, and returns stale reads
//! during network partitions. kv's [`lease`] implementation is disabled by default.

mod lease;
mod probes;

use std::collections::{BTreeMap, VecDeque};

use self::{
    lease::{Lease, LeaseRemaining},
    probes::FollowerReads,
};
use super::ranges::RangeCheck;
use crate::{
    model::types::{Key, LogIndex, NodeId, ReplicaId, RequestId, Term, Time},
    replica::consensus::Consensus,
    routing::{scan::PageRequest, watch::ChangesRequest},
    turn::{
        Context,
        io::{Consistency, KeyRead, MessageRefusal},
        message::ClaimedLeadership,
        settings::Settings,
    },
};

/// Maximum number of ReadIndex rounds in flight per shard. Additional reads wait for a round to complete, and then
/// share the next one.
const ROUNDS_MAX: usize = 4;

/// A pending client read.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) request: RequestId,
    pub(super) target: Target,
    pub(super) consistency: Consistency,
    pub(super) deadline: Time,
    /// Whether this follower has sent the leader a ReadIndex probe since the read arrived.
    pub(super) is_probe_sent: bool,
    /// Whether a ReadIndex probe sent after the read arrived has confirmed that the state is current.
    pub(super) is_confirmed: bool,
    /// Number of times that the read has missed the cache and started a disk fetch.
    pub(super) misses: u8,
}

impl Read {
    pub(super) fn new(request: RequestId, target: Target, consistency: Consistency, deadline: Time) -> Self {
        Self { request, target, consistency, deadline, is_probe_sent: false, is_confirmed: false, misses: 0 }
    }

    /// Returns a copy of this read with linearizable consistency.
    ///
    /// Used for a bounded-staleness read whose ReadIndex confirmation took longer than its staleness bound. If the
    /// confirmation started after the read arrived, the state contains every write acknowledged before the read was
    /// issued, which satisfies any bound.
    pub(super) fn as_linearizable(&self) -> Self {
        Self { consistency: Consistency::Linearizable, ..self.clone() }
    }
}

/// The data that a read requests: a single key, a page of a scan, the changes for a watch, or the ranges that a
/// transaction has locked.
#[derive(Clone, Debug)]
pub(super) enum Target {
    Key(Key, KeyRead),
    Page(Box<PageRequest>),
    Changes(Box<ChangesRequest>),
    Check(Box<RangeCheck>),
}

/// A request that is waiting for a ReadIndex round to confirm its read index.
#[derive(Clone, Debug)]
pub(super) enum Waiter {
    /// A client read that this replica will serve.
    Read(Read),
    /// A follower's probe (its ReadIndex request), which gets the read index as its response.
    Probe { from: NodeId, probe: u64 },
    /// The replica's own request to confirm its leadership, for a snapshot or a backup. Such a request always needs a
    /// ReadIndex round, even if the leader holds a read lease.
    Internal(ConfirmationId),
}

/// The sequence number of a replica's own request to confirm its leadership. Confirming a request also confirms all
/// earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConfirmationId(u64);

/// The reads of one replica that need a freshness guarantee, and the ReadIndex state used to confirm them.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Requests that are waiting for the next ReadIndex round to start.
    pub(super) waiting: Vec<Waiter>,
    /// The followers' ReadIndex requests that are waiting for the next round to start. Maps each follower's node to the
    /// number of its latest request.
    probes: BTreeMap<NodeId, u64>,
    /// The ReadIndex rounds in flight, oldest first.
    rounds: VecDeque<Round>,
    /// The number of the latest ReadIndex round that each other replica has acknowledged.
    acked_rounds: BTreeMap<ReplicaId, u64>,
    lease: Lease,
    /// Number of ticks since the last ReadIndex round was sent.
    unanswered_ticks: u64,
    /// Whether the in-flight ReadIndex rounds have timed out and must be resent.
    must_resend: bool,
    /// Requests whose read index is confirmed, but that have not been served yet.
    pub(super) confirmed: Vec<ConfirmedRead>,
    /// Bounded-staleness reads whose ReadIndex confirmation was lost or became too old. On the next tick, they are
    /// queued for a new confirmation.
    pub(super) needs_reconfirmation: Vec<Read>,
    /// The Raft term in which the in-flight ReadIndex rounds were sent.
    term: Term,
    /// The latest time at which the replica's state is known to have been current, as confirmed through ReadIndex. The
    /// state contains every write that was acknowledged before this time.
    pub(super) fresh_as_of: Option<Time>,
    /// The reads and the ReadIndex probe that are pending while this replica is not the leader.
    pub(super) follower: FollowerReads,
    last_requested: ConfirmationId,
    /// The id and read index of the last leadership confirmation that succeeded. Only confirmations that the replica
    /// requested itself count, not those for client reads.
    pub(super) last_confirmed: (ConfirmationId, LogIndex),
}

/// An in-flight ReadIndex round, and the requests that are waiting for it.
#[derive(Debug)]
struct Round {
    number: u64,
    began_at: Time,
    /// The round's start time on the node's steady clock, from which leases are measured.
    began_steady: Time,
    /// The leader's commit index when the ReadIndex round started.
    index: LogIndex,
    waiters: Vec<Waiter>,
}

/// A request whose ReadIndex round has completed. Once the replica has applied `index`, its state is known to be
/// current as of `as_of`, the round's start time.
#[derive(Debug)]
pub(super) struct ConfirmedRead {
    pub(super) index: LogIndex,
    pub(super) as_of: Time,
    pub(super) waiter: Waiter,
}

impl Reads {
    /// Returns the number of pending reads and follower probes.
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
            + self.probes.len()
            + self.confirmed.len()
            + self.follower.waiting.len()
            + self.needs_reconfirmation.len()
            + self.rounds.iter().map(|round| round.waiters.len()).sum::<usize>()
    }

    /// Retains only the client reads for which `keep` returns true. Probes and internal requests are always retained.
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

    /// Handles the clock jumping backwards by `micros`. Marks the state's staleness as unknown, and shifts the
    /// deadlines so that reads don't wait longer than intended.
    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.fresh_as_of = None;
        // The rounds' start times predate the jump. Restart the rounds, so that their age is known.
        self.reset_rounds();
        let reads = self.waiting.iter_mut().filter_map(|waiter| match waiter {
            Waiter::Read(read) => Some(read),
            Waiter::Probe { .. } | Waiter::Internal(_) => None,
        });
        for read in reads.chain(&mut self.follower.waiting).chain(&mut self.needs_reconfirmation) {
            read.deadline = read.deadline.minus_micros(micros);
        }
    }

    /// Schedules a resend of the ReadIndex rounds that a quorum hasn't acknowledged within a heartbeat interval, since
    /// messages may have been lost. Also requeues the bounded-staleness reads that need a new confirmation. Called on
    /// every tick.
    pub(super) fn tick(&mut self, heartbeat_ticks: u64, leads: bool) {
        let requeued = std::mem::take(&mut self.needs_reconfirmation).into_iter().map(|read| Read {
            is_probe_sent: false,
            is_confirmed: false,
            ..read
        });
        if leads {
            self.waiting.extend(requeued.map(Waiter::Read));
        } else {
            self.follower.waiting.extend(requeued);
        }
        self.unanswered_ticks += 1;
        self.must_resend = !self.rounds.is_empty() && self.unanswered_ticks >= heartbeat_ticks;
    }

    /// Cancels all ReadIndex rounds, the lease and any probe, and requeues their requests. Needed after a change of
    /// role or term, which invalidates earlier rounds and read indexes.
    pub(super) fn reset_rounds(&mut self) {
        point!(ReadRetried if !self.rounds.is_empty());
        point!(ConfirmedReadRetried if !self.confirmed.is_empty());
        self.acked_rounds.clear();
        self.lease.end();
        // Cancel the probe, so that the next leader is probed immediately and no read waits for an index from an
        // earlier leader.
        self.follower.cancel_probe();
        let in_flight: Vec<Waiter> =
            std::mem::take(&mut self.rounds).into_iter().flat_map(|round| round.waiters).collect();
        let confirmed = std::mem::take(&mut self.confirmed).into_iter().map(|confirmed| confirmed.waiter);
        for waiter in in_flight.into_iter().chain(confirmed) {
            match waiter {
                Waiter::Probe { from, probe } => {
                    self.probes.entry(from).or_insert(probe);
                }
                Waiter::Read(_) | Waiter::Internal(_) => self.waiting.push(waiter),
            }
        }
    }

    /// Drops the followers' queued probes. A replica that is not the leader can't confirm them, and the followers will
    /// probe the new leader.
    pub(super) fn clear_probes(&mut self) {
        self.probes.clear();
    }

    /// Queues a follower's probe for the next ReadIndex round. Returns false if this replica is not the leader or too
    /// many requests are pending.
    pub(super) fn queue_probe(&mut self, from: NodeId, probe: u64, consensus: &Consensus, settings: &Settings) -> bool {
        let has_capacity = consensus.leads() && self.len() < settings.waiting_requests_max;
        if has_capacity {
            // A follower that sends a new probe is no longer waiting for a response to its previous one.
            self.probes.insert(from, probe);
        }
        has_capacity
    }

    /// Queues an internal request to confirm this replica's leadership in the next ReadIndex round, and returns the
    /// request's id.
    ///
    /// The new request replaces earlier internal requests, since confirming it also confirms them. They have no
    /// deadline, so they would otherwise pile up while the log is stalled. Only the oldest request whose round has
    /// completed is kept, so that a steady stream of new requests can't delay every result indefinitely.
    pub(super) fn request_confirmation(&mut self) -> ConfirmationId {
        let is_own = |waiter: &Waiter| matches!(waiter, Waiter::Internal(_));
        let mut is_oldest = true;
        self.waiting.retain(|waiter| !is_own(waiter));
        self.confirmed.retain(|confirmed| !is_own(&confirmed.waiter) || std::mem::take(&mut is_oldest));

        self.last_requested.0 += 1;
        self.waiting.push(Waiter::Internal(self.last_requested));
        self.last_requested
    }

    /// Returns whether this replica has a ReadIndex probe to the leader in flight.
    pub(super) fn is_probing(&self) -> bool {
        self.follower.is_probing()
    }

    /// Advances the resend timer by ticks that passed while no read was pending.
    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.unanswered_ticks += ticks;
    }

    /// Returns whether no read is pending and no ReadIndex round or probe is in flight.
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

    /// Starts a ReadIndex round for the waiting reads, or confirms them immediately if the leader holds a lease.
    /// `acknowledged` is the highest log index with an async write that was acknowledged before committing. The reads
    /// must wait for that index too.
    pub(super) fn begin_round(&mut self, acknowledged: LogIndex, consensus: &mut Consensus, cx: &mut Context<'_>) {
        if self.must_resend {
            // The round or its acknowledgements may have been lost.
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
            // The follower that sent the probe waits until it has applied the read index, and may not know yet that the
            // index is committed.
            consensus.broadcast_commit();
            let probes = std::mem::take(&mut self.probes);
            waiters.extend(probes.into_iter().map(|(from, probe)| Waiter::Probe { from, probe }));
        }

        // No other leader can have been elected during a lease, so the commit index is current without a round.
        let left = self.lease.remaining(cx.steady, cx.outbox.rounds.awake_since(), consensus);
        let needs_round = || waiters.iter().any(|waiter| matches!(waiter, Waiter::Internal(_)));
        if left != LeaseRemaining::Expired && consensus.term() == self.term && !needs_round() {
            point!(ReadByLease);
            cx.outbox.rounds.count_leased(waiters.len());
            assert!(cx.settings.read_lease, "reads rely on clocks only if the operator has allowed it");
            self.confirm(consensus.commit(), acknowledged, cx.now, std::mem::take(&mut waiters));

            // Renew a lease that is running low with an empty round, unless a round is already in flight.
            if left == LeaseRemaining::OverHalf || !self.rounds.is_empty() {
                return;
            }
            point!(LeaseRenewed);
        }

        // Start a new round for these reads. A round that started before they arrived doesn't cover the writes since
        // then.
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
        // A single-replica group needs no acknowledgements.
        self.complete_rounds(acknowledged, consensus);
    }

    /// Adds this shard to the ReadIndex round that the node sends at the end of this event loop turn. An
    /// acknowledgement of that round also counts for all earlier rounds.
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

    /// Returns whether reads are waiting and a ReadIndex round can be started for them. A leader can't start one until
    /// it has committed an entry in its own term, because until then it doesn't know the commit index.
    pub(super) fn can_begin_round(&self, consensus: &Consensus) -> bool {
        consensus.leads()
            && !self.has_none_waiting()
            && self.rounds.len() < ROUNDS_MAX
            && consensus.has_committed_in_term()
    }

    /// Records that the replica on node `from` acknowledged this leader in ReadIndex round `number`. Returns true if
    /// that completes any round.
    ///
    /// # Errors
    /// Fails if node `from` has no replica in this Raft group, in which case no correct node would send the
    /// acknowledgement.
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
            // The acknowledgement is for an earlier period of leadership, and doesn't confirm the current one.
            point!(StaleRoundConfirmed);
            return Ok(false);
        }
        // An acknowledgement only counts for its own round and earlier ones. A later round may have started after the
        // voter responded.
        if let Some(round) = self.rounds.iter().rfind(|round| round.number <= number) {
            self.lease.grant(replica, round.began_steady, lease_micros);
        }
        let last = self.acked_rounds.entry(replica).or_default();
        *last = number.max(*last);

        Ok(self.complete_rounds(acknowledged, consensus))
    }

    /// Completes the ReadIndex rounds that a quorum has acknowledged, and returns whether there were any. Their reads
    /// can be served once the read index is applied.
    fn complete_rounds(&mut self, acknowledged: LogIndex, consensus: &Consensus) -> bool {
        assert!(consensus.leads() && consensus.term() == self.term, "answers count only in the term of their round");
        assert!(consensus.has_committed_in_term(), "a leader's commit index is current only after its first commit");

        let mut has_confirmed = false;

        // An acknowledgement also counts for all earlier rounds, so stop at the first round without a quorum.
        while let Some(round) = self.rounds.front() {
            let acked = &self.acked_rounds;
            let is_confirmed = consensus.configuration().is_majority(|replica| {
                replica == consensus.id() || acked.get(&replica).is_some_and(|last| *last >= round.number)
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

    /// Assigns a read index to `waiters`, now that this replica is known to have been the leader at time `as_of`. The
    /// read index is the commit index at that time (`index`), or the index of the last acknowledged async write
    /// (`acknowledged`) if that is higher.
    fn confirm(&mut self, index: LogIndex, acknowledged: LogIndex, as_of: Time, waiters: Vec<Waiter>) {
        point!(ReadWaitedForAsync if acknowledged > index);
        // A client whose async write was acknowledged must be able to read it, even if it is not committed yet.
        let index = index.max(acknowledged);
        self.confirmed.extend(waiters.into_iter().map(|waiter| ConfirmedRead { index, as_of, waiter }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_log_keeps_only_the_oldest_and_newest_internal_requests() {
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
