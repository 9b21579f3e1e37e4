//! The pending requests of one replica. Writes wait until their entry is applied, and reads wait until the state is
//! confirmed to be fresh enough. Every request receives exactly one response.
//!
//! [`admission`] either rejects a request immediately, with one of the errors in [`refusals`], or adds it to one of six
//! queues:
//!
//! - [`proposals`]: commands that are waiting to be proposed or applied.
//! - [`reads`]: reads that are waiting for confirmation that the state is fresh enough.
//! - [`ranges`]: scans and watches, which share a budget in each event loop turn.
//! - [`blocked`]: reads, writes and steps that are waiting for a lock held by a cross-shard transaction.
//! - [`cold`]: gets that are waiting for a disk fetch.
//! - [`topic_waits`]: consumers and subscribers that are waiting for messages.
//!
//! [`answers`] removes requests from the queues and responds to them as the state advances. This file handles what
//! affects all queues: ticks, deadlines, and the loss of leadership or of the state.

mod admission;
mod answers;
pub(super) mod backups;
mod blocked;
mod cold;
pub(super) mod cuts;
mod proposals;
mod ranges;
mod reads;
mod refusals;
mod topic_waits;

pub use self::admission::INTERNAL_COMMANDS_MAX;
pub(crate) use self::reads::ConfirmationId;
use self::{
    blocked::BlockedRequests,
    cold::ColdGets,
    proposals::Proposals,
    ranges::RangeReads,
    reads::{Read, Reads, Waiter},
    refusals::{not_leading, not_serving},
    topic_waits::TopicWaits,
};
use super::{
    consensus::{Consensus, RoleChange},
    machine::Machine,
};
use crate::{
    model::{
        error::{Error, ErrorKind, Outcome},
        types::{LogIndex, NodeId, ReplicaId, RequestId, ShardId, Time, Token},
    },
    turn::{
        Context,
        fetch::FetchNumber,
        io::{Consistency, MessageRefusal},
        message::PeerMessage,
    },
};

/// Granularity of the capacity that is preallocated for a drained request queue. The previous batch's length is rounded
/// up to a multiple of this value, and capped at `BATCH_CAPACITY_MAX`.
const BATCH_CAPACITY_STEP: usize = 4;
const BATCH_CAPACITY_MAX: usize = 32;

/// All pending requests of one replica.
pub(crate) struct Requests {
    shard: ShardId,
    replica: ReplicaId,
    proposals: Proposals,
    reads: Reads,
    ranges: RangeReads,
    blocked: BlockedRequests,
    cold: ColdGets,
    topic_waits: TopicWaits,
    /// Requests that are waiting to find out whether an async write became durable.
    durable_waits: Vec<DurableWait>,
}

struct DurableWait {
    request: RequestId,
    token: Token,
    deadline: Time,
}

impl Requests {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId) -> Self {
        Self {
            shard,
            replica,
            proposals: Proposals::new(shard),
            reads: Reads::default(),
            ranges: RangeReads::new(shard, replica),
            blocked: BlockedRequests::default(),
            cold: ColdGets::default(),
            topic_waits: TopicWaits::default(),
            durable_waits: Vec::new(),
        }
    }

    /// Returns the number of pending requests. Scans, watches and long polls for topic messages are excluded, because
    /// they have separate limits that keep them from crowding out writes. Scans and watches do count while they wait
    /// for a lock or a leadership confirmation.
    pub(crate) fn len(&self) -> usize {
        self.proposals.len() + self.reads.len() + self.blocked.len() + self.cold.len() + self.durable_waits.len()
    }

    /// Returns whether no request is pending and no ReadIndex round or probe is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposals.len() == 0
            && self.reads.is_idle()
            && self.durable_waits.is_empty()
            && self.blocked.len() == 0
            && self.cold.len() == 0
            && self.ranges.is_idle()
            && self.topic_waits.is_idle()
    }

    /// Returns whether any async write has been acknowledged but not yet committed.
    pub(crate) fn has_uncommitted_async(&self) -> bool {
        self.proposals.has_uncommitted_async()
    }

    /// Advances the read and watch timers by `ticks`, the number of ticks that passed while no request was pending.
    pub(crate) fn advance_ticks(&mut self, ticks: u64) {
        self.reads.advance_ticks(ticks);
        self.ranges.watches.advance_ticks(ticks);
    }

    /// Advances the logical clock by one tick. Fails requests whose deadline has passed, and resends ReadIndex rounds
    /// and probes that got no response.
    pub(crate) fn tick(&mut self, consensus: &Consensus, machine: &Machine, cx: &mut Context<'_>) {
        self.expire(cx);
        self.blocked.queue.tick(cx);
        if !self.topic_waits.is_idle() {
            self.topic_waits.tick(machine, cx);
        }
        self.reads.tick(cx.settings.heartbeat_ticks, consensus.leads());
        self.ranges.tick(self.reads.fresh_as_of, consensus, machine, cx);
        self.reads.follower.tick(cx.settings.election_ticks);
        // A replica that just started probes the leader once, so that it can detect when it has caught up.
        if self.needs_probe(cx.now) || (consensus.needs_current_index() && machine.state().is_some()) {
            self.probe(consensus, cx);
        }
    }

    /// Handles a change of role, term or leader. Reads with an unfinished confirmation need a new one, and the writes
    /// proposed by a deposed leader fail with an unknown outcome.
    pub(crate) fn role_changed(&mut self, change: RoleChange, consensus: &Consensus, cx: &mut Context<'_>) {
        self.ranges.watches.is_announced = false;
        if change.is_new_role_or_term {
            // A ReadIndex round only confirms leadership in its own term, so its reads must wait for a new round.
            self.reads.reset_rounds();
            if change.led_before {
                self.abandon_proposals(consensus, cx);
            }
        }
        if change.leads {
            // The new leader no longer probes another replica. It confirms these reads with its own ReadIndex round.
            let waiting = std::mem::take(&mut self.reads.follower.waiting);
            point!(ReadMovedToTheLeader if !waiting.is_empty());
            self.reads.waiting.extend(waiting.into_iter().map(Waiter::Read));
        } else {
            self.reject_leader_requests(consensus, cx);
            debug_assert!(!self.has_uncommitted_async(), "only a leader has writes that it acknowledged early");
        }
    }

    fn reject_leader_requests(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        // These commands were never proposed, or hit a lock and had no effect, so they can be rejected as not applied.
        let queued = self.proposals.take_queued();
        let mut requests: Vec<RequestId> =
            queued.into_iter().filter_map(|queued| queued.waiting.unanswered()).collect();
        requests.extend(self.blocked.queue.take_all());

        for waiter in std::mem::take(&mut self.reads.waiting) {
            match waiter {
                Waiter::Read(read) if read.consistency == Consistency::Linearizable => requests.push(read.request),
                // A follower can still serve a bounded-staleness read.
                Waiter::Read(read) => {
                    point!(ReadMovedToAFollower);
                    self.reads.follower.waiting.push(read);
                }
                Waiter::Probe { .. } | Waiter::Internal(_) => {}
            }
        }
        self.reads.clear_probes();

        requests.extend(self.topic_waits.take_all());
        for request in requests {
            cx.reply(request, Err(not_leading(consensus, cx)));
        }
    }

    /// Fails all pending requests, because the replica's state may be unavailable for a long time or must not be
    /// exposed.
    ///
    /// Invariant: requests fail immediately when the state has to be fetched from a peer, or when the replicas' states
    /// have diverged. Commands that were never proposed fail as not applied, and proposed commands fail with an unknown
    /// outcome. The proposed commands are still tracked afterwards, because they may yet commit, and reads must wait
    /// for any that were already acknowledged.
    pub(crate) fn refuse_all(&mut self, machine: &Machine, cx: &mut Context<'_>) {
        // These requests had no effect, so reject them as not applied. The node's internal commands stay queued.
        let mut rejected: Vec<RequestId> = self.topic_waits.take_all().collect();
        self.proposals.retain_queued(|queued| {
            rejected.extend(queued.waiting.unanswered());
            queued.waiting.answered
        });
        rejected.extend(self.blocked.queue.take_all());
        self.ranges.requeue_quiet();
        self.retain_reads(|read| {
            rejected.push(read.request);
            false
        });
        for request in rejected {
            cx.reply(request, Err(not_serving(machine)));
        }

        // A proposed write may still commit, so its outcome is unknown.
        let mut unknown = self.proposals.end_waits();
        unknown.extend(std::mem::take(&mut self.durable_waits).into_iter().map(|wait| wait.request));
        for request in unknown {
            cx.reply(request, Err(not_serving(machine).with_outcome(Outcome::Unknown)));
        }
        debug_assert_eq!(self.ranges.len() + self.blocked.len(), 0, "no client waits for a state that may not come");
    }

    /// Resumes the read that was waiting for the given disk fetch. Does nothing if that read is no longer pending.
    pub(crate) fn fetched(&mut self, number: FetchNumber) {
        match self.cold.fetching.remove(&number) {
            Some(get) => self.cold.fetched.push(get),
            None if self.topic_waits.fetched(number) => {}
            None => self.ranges.fetched(number),
        }
    }

    /// Clears the time at which the replica was last confirmed to be up to date. Called when its state is lost, because
    /// the replacement state may be older.
    pub(crate) fn state_lost(&mut self) {
        self.reads.fresh_as_of = None;
    }

    /// Returns whether the replica's state has at some point been confirmed to be up to date.
    pub(crate) fn was_confirmed_current(&self) -> bool {
        self.reads.fresh_as_of.is_some()
    }

    /// Handles the node's clock jumping backwards by `micros`. Shifts all deadlines by the same amount, and marks the
    /// state's staleness as unknown.
    pub(crate) fn clock_went_back(&mut self, micros: u64) {
        self.proposals.clock_went_back(micros);
        self.reads.clock_went_back(micros);
        self.blocked.clock_went_back(micros);
        self.cold.clock_went_back(micros);
        self.ranges.clock_went_back(micros);
        for wait in &mut self.durable_waits {
            wait.deadline = wait.deadline.minus_micros(micros);
        }
    }

    /// Retains only the client reads for which `keep` returns true. Quiet watches, which are parked until a key
    /// changes, are always retained.
    fn retain_reads(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.ranges.retain(&mut keep);
        self.blocked.retain_reads(&mut keep);
        self.cold.retain(&mut keep);
        self.reads.retain(keep);
    }

    /// Fails the requests whose deadline has passed with a timeout error.
    fn expire(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let mut timed_out: Vec<(RequestId, Outcome)> = Vec::new();
        let mut keep = |deadline: Time, request: RequestId, outcome: Outcome| {
            if deadline <= now {
                timed_out.push((request, outcome));
            }
            deadline > now
        };

        self.proposals.retain_queued(|queued| match queued.waiting.unanswered() {
            Some(request) => {
                point!(WriteExpiredInItsQueue if queued.waiting.deadline <= now);
                keep(queued.waiting.deadline, request, Outcome::NotApplied)
            }
            // An internal command has no client to respond to. The node queues it again if it is lost.
            None => true,
        });
        // A proposed write may still commit, so its outcome is unknown.
        for waiting in self.proposals.waiting_mut() {
            if !waiting.answered && !keep(waiting.deadline, waiting.request, Outcome::Unknown) {
                point!(WriteExpiredUndecided);
                waiting.answered = true;
            }
        }
        self.blocked.queue.retain(|waiting| keep(waiting.deadline, waiting.request, Outcome::NotApplied));
        self.ranges.requeue_overdue(now);
        self.retain_reads(|read| keep(read.deadline, read.request, Outcome::NotApplied));
        self.durable_waits.retain(|wait| keep(wait.deadline, wait.request, Outcome::Unknown));

        for (request, outcome) in timed_out {
            let error = if outcome == Outcome::Unknown {
                Error::unknown(ErrorKind::Timeout, "the deadline passed before it was decided")
            } else {
                Error::not_applied(ErrorKind::Timeout, "the deadline passed before the shard could answer")
            };
            cx.reply(request, Err(error));
        }
    }

    /// Fails the proposed commands up to `index` with an unknown outcome, after the state was loaded from a checkpoint
    /// at that index. This replica won't apply those entries itself, so it will never have their outcomes.
    pub(crate) fn state_loaded(&mut self, index: LogIndex, cx: &mut Context<'_>) {
        self.proposals.abandon_up_to(index, cx);
    }
}

/// Raft proposals, ReadIndex rounds and probes, and the responses to them.
impl Requests {
    /// Proposes the queued commands unless `is_held` is set, and requests confirmation for the waiting reads. A leader
    /// starts a ReadIndex round, and a follower probes the leader.
    pub(crate) fn propose(
        &mut self,
        is_held: bool,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) {
        if !is_held {
            self.proposals.propose(consensus, machine, cx);
        }
        if consensus.leads() {
            self.ranges.watches.broadcast_commit(consensus);
            self.reads.begin_round(self.proposals.acknowledged_up_to(), consensus, cx);
        } else if self.needs_probe(cx.now) {
            self.probe(consensus, cx);
        }
    }

    /// Returns the index of the first entry that this leader has proposed but not yet applied.
    #[inline]
    pub(crate) fn first_unapplied_proposal(&self) -> Option<LogIndex> {
        self.proposals.first_unapplied_proposal()
    }

    /// Fails all proposed commands with an unknown outcome, because this replica is no longer the leader.
    pub(crate) fn abandon_proposals(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.proposals.abandon_all(consensus, cx);
    }

    /// Returns whether reads are waiting and a ReadIndex round can be started for them.
    pub(crate) fn can_begin_round(&self, consensus: &Consensus) -> bool {
        self.reads.can_begin_round(consensus)
    }

    /// Records that the replica on node `from` acknowledged this leader in ReadIndex round `number`. Returns true if
    /// that confirms any reads.
    ///
    /// # Errors
    /// Fails if the acknowledgement is invalid, meaning that no correct node would have sent it.
    pub(crate) fn record_round_ack(
        &mut self,
        from: NodeId,
        number: u64,
        lease_micros: u64,
        consensus: &Consensus,
    ) -> Result<bool, MessageRefusal> {
        self.reads.record_round_ack(from, number, lease_micros, self.proposals.acknowledged_up_to(), consensus)
    }

    /// Returns whether this follower must send the leader a ReadIndex request, because reads or watches need a more
    /// recent confirmation that the follower is up to date.
    fn needs_probe(&self, now: Time) -> bool {
        !self.reads.follower.waiting.is_empty() || self.ranges.watches.needs_probe(self.reads.fresh_as_of, now)
    }

    fn can_probe(&self, consensus: &Consensus) -> bool {
        !consensus.leads() && !self.reads.is_probing() && consensus.leader().is_some()
    }

    fn probe(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        if self.can_probe(consensus) {
            let is_watched = !self.ranges.watches.is_idle();
            self.ranges.watches.is_announced = is_watched;
            self.reads.follower.send_probe(is_watched, consensus, cx);
        }
    }

    /// Returns whether [`Self::propose`] must send a message to keep the watches on a follower up to date. On the
    /// leader, that message is a commit index broadcast. On the follower, it is a ReadIndex request. Without it, the
    /// watches would have to wait for the next heartbeat.
    #[inline]
    pub(crate) fn has_message_for_watches(&self, consensus: &Consensus) -> bool {
        let watches = &self.ranges.watches;
        watches.has_unsent_commit(consensus) || (watches.is_unannounced() && self.can_probe(consensus))
    }

    /// Handles a probe, which is a follower's ReadIndex request to the leader.
    pub(crate) fn handle_probe(
        &mut self,
        from: NodeId,
        probe: u64,
        is_watched: bool,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        if !self.reads.queue_probe(from, probe, consensus, cx.settings) {
            point!(ProbeRefused);
            cx.send(from, PeerMessage::ReadProbeAnswer { shard: self.shard, probe, index: None });
        } else if is_watched {
            self.ranges.watches.record_watched_follower();
        } else {
            self.ranges.watches.record_follower_probe();
        }
    }

    /// Handles the leader's response to this replica's probe (its ReadIndex request).
    pub(crate) fn handle_probe_response(
        &mut self,
        from: NodeId,
        number: u64,
        index: Option<LogIndex>,
        cx: &mut Context<'_>,
    ) {
        self.reads.follower.handle_probe_response(from, number, index, self.shard, cx);
    }

    /// Returns whether the shard was watched in the last few minutes. This covers watches on this replica and, while it
    /// was the leader, on its followers.
    pub(crate) fn was_watched(&self) -> bool {
        self.ranges.watches.was_watched()
    }
}

/// Takes all items out of `queue`, and preallocates it for a batch of similar size so that it doesn't have to grow
/// incrementally.
fn take_batch<T>(queue: &mut Vec<T>) -> Vec<T> {
    let capacity = queue.len().next_multiple_of(BATCH_CAPACITY_STEP).min(BATCH_CAPACITY_MAX);
    std::mem::replace(queue, Vec::with_capacity(capacity))
}
