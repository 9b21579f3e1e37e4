//! The requests that wait for one replica: writes until their entry is applied, reads until the state is proven to be
//! new enough. Each gets exactly one answer.
//!
//! [`admission`] refuses a request at once, with one of the [`refusals`], or puts it into one of six queues:
//!
//! - [`proposals`]: commands on their way into the log.
//! - [`reads`]: reads that wait for the proof that the state is new enough.
//! - [`ranges`]: scans and watches, which share a budget in each turn.
//! - [`blocked`]: reads and writes that wait for the lock of a transaction over shards.
//! - [`cold`]: gets that wait for the disk.
//! - [`topic_waits`]: consumers and subscribers that wait for messages.
//!
//! [`answers`] takes requests out of them when the state has moved on. This file has what concerns all queues: ticks,
//! deadlines, and the loss of the leadership or of the state.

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

/// An empty queue keeps room for a multiple of so many requests, and for no more than the second number.
const BATCH_CAPACITY_STEP: usize = 4;
const BATCH_CAPACITY_MAX: usize = 32;

/// The requests that wait for one replica.
pub(crate) struct Requests {
    shard: ShardId,
    replica: ReplicaId,
    proposals: Proposals,
    reads: Reads,
    ranges: RangeReads,
    blocked: BlockedRequests,
    cold: ColdGets,
    topic_waits: TopicWaits,
    /// Requests that ask whether a write became durable.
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

    /// How many requests wait, but for scans, watches and topics. Unless they wait for a lock, those have a bound of their own,
    /// so that they keep no write out.
    pub(crate) fn len(&self) -> usize {
        self.proposals.len() + self.reads.len() + self.blocked.len() + self.cold.len() + self.durable_waits.len()
    }

    /// Whether no request waits, and no round and no probe is under way.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposals.len() == 0
            && self.reads.is_idle()
            && self.durable_waits.is_empty()
            && self.blocked.len() == 0
            && self.cold.len() == 0
            && self.ranges.is_idle()
            && self.topic_waits.is_idle()
    }

    /// Whether writes that were acknowledged early are still uncommitted.
    pub(crate) fn has_uncommitted_async(&self) -> bool {
        self.proposals.has_uncommitted_async()
    }

    /// Counts ticks that passed while no request waited.
    pub(crate) fn advance_ticks(&mut self, ticks: u64) {
        self.reads.advance_ticks(ticks);
        self.ranges.watches.advance_ticks(ticks);
    }

    /// One tick of the logical clock: requests whose deadline has passed are answered, and rounds and probes without an
    /// answer are resent.
    pub(crate) fn tick(&mut self, consensus: &Consensus, machine: &Machine, cx: &mut Context<'_>) {
        self.expire(cx);
        if !self.topic_waits.is_idle() {
            self.topic_waits.tick(machine, cx);
        }
        self.reads.tick(cx.settings.heartbeat_ticks, consensus.leads());
        self.ranges.tick(self.reads.fresh_as_of, consensus, machine, cx);
        self.reads.follower.tick(cx.settings.election_ticks);
        // A replica that has just started probes once, to learn when it has caught up.
        if self.needs_probe(cx.now) || (consensus.needs_current_index() && machine.state().is_some()) {
            self.probe(consensus, cx);
        }
    }

    /// Role, term or leader have changed. Reads need a new proof; writes of a leader that was deposed have an unknown
    /// outcome.
    pub(crate) fn role_changed(&mut self, change: RoleChange, consensus: &Consensus, cx: &mut Context<'_>) {
        self.ranges.watches.is_announced = false;
        if change.is_new_role_or_term {
            // A round proves a leadership only in its own term, so the reads in it wait for a new one.
            self.reads.reset_rounds();
            if change.led_before {
                self.abandon_proposals(consensus, cx);
            }
        }
        if change.leads {
            // The new leader has nobody to probe: it proves itself.
            let waiting = std::mem::take(&mut self.reads.follower.waiting);
            point!(ReadMovedToTheLeader if !waiting.is_empty());
            self.reads.waiting.extend(waiting.into_iter().map(Waiter::Read));
        } else {
            self.reject_leader_requests(consensus, cx);
            debug_assert!(!self.has_uncommitted_async(), "only a leader has writes that it acknowledged early");
        }
    }

    fn reject_leader_requests(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        // These commands are in no log, or have met a lock and done nothing. So they can be refused as not applied.
        let queued = self.proposals.take_queued();
        let mut requests: Vec<RequestId> =
            queued.into_iter().filter_map(|queued| queued.waiting.unanswered()).collect();
        self.blocked.retain_writes(|waiting| {
            requests.push(waiting.request);
            false
        });

        for waiter in std::mem::take(&mut self.reads.waiting) {
            match waiter {
                Waiter::Read(read) if read.consistency == Consistency::Linearizable => requests.push(read.request),
                // A read of bounded age goes on at a replica that does not lead.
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

    /// Answers all requests that wait for the state, which may not come soon or is not to be shown.
    ///
    /// Invariant: requests are answered at once when the state must come from a peer, or is in dispute. Commands that
    /// were never proposed are answered as not applied, proposed ones as unknown. The totals of proposed commands
    /// stay: they may still be committed, and reads must wait for those that were acknowledged.
    pub(crate) fn refuse_all(&mut self, machine: &Machine, cx: &mut Context<'_>) {
        // These requests have changed nothing, so they are refused as not applied. The node's own commands stay queued.
        let mut in_vain: Vec<RequestId> = self.topic_waits.take_all().collect();
        self.proposals.retain_queued(|queued| {
            in_vain.extend(queued.waiting.unanswered());
            queued.waiting.answered
        });
        self.blocked.retain_writes(|waiting| {
            in_vain.push(waiting.request);
            false
        });
        self.ranges.requeue_quiet();
        self.retain_reads(|read| {
            in_vain.push(read.request);
            false
        });
        for request in in_vain {
            cx.reply(request, Err(not_serving(machine)));
        }

        // A write that was proposed may still be committed, so its outcome is unknown.
        let mut unknown = self.proposals.end_waits();
        unknown.extend(std::mem::take(&mut self.durable_waits).into_iter().map(|wait| wait.request));
        for request in unknown {
            cx.reply(request, Err(not_serving(machine).with_outcome(Outcome::Unknown)));
        }
        debug_assert_eq!(self.ranges.len() + self.blocked.len(), 0, "no client waits for a state that may not come");
    }

    /// The fetch for a read has ended. The read may be gone.
    pub(crate) fn fetched(&mut self, number: FetchNumber) {
        match self.cold.fetching.remove(&number) {
            Some(get) => self.cold.fetched.push(get),
            None if self.topic_waits.fetched(number) => {}
            None => self.ranges.fetched(number),
        }
    }

    /// The state is lost. The next one may be older, so the age that was proven is forgotten.
    pub(crate) fn state_lost(&mut self) {
        self.reads.fresh_as_of = None;
    }

    /// Whether the state was once proven to be current.
    pub(crate) fn was_confirmed_current(&self) -> bool {
        self.reads.fresh_as_of.is_some()
    }

    /// The node's clock went back by so much. Deadlines go with it, and the age of the state is not known any more.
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

    /// Keeps only the reads of clients for which `keep` says so, and the quiet watches.
    fn retain_reads(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.ranges.retain(&mut keep);
        self.blocked.retain_reads(&mut keep);
        self.cold.retain(&mut keep);
        self.reads.retain(keep);
    }

    /// Answers requests whose deadline has passed.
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
            // The node's own command has no caller to answer. The node queues it again if it is lost.
            None => true,
        });
        // A proposed write may still be committed, so its outcome is unknown.
        for waiting in self.proposals.waiting_mut() {
            if !waiting.answered && !keep(waiting.deadline, waiting.request, Outcome::Unknown) {
                point!(WriteExpiredUndecided);
                waiting.answered = true;
            }
        }
        self.blocked.retain_writes(|waiting| keep(waiting.deadline, waiting.request, Outcome::NotApplied));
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

    /// The state was loaded at an index that this replica has not applied: the outcomes of the commands up to there
    /// will never be known here.
    pub(crate) fn state_loaded(&mut self, index: LogIndex, cx: &mut Context<'_>) {
        self.proposals.abandon_up_to(index, cx);
    }
}

/// What a turn sends to the log and to other replicas, and their answers.
impl Requests {
    /// Proposes the commands that were queued, unless they are held, and seeks a proof for the reads that wait: a round
    /// at the leader, a probe elsewhere.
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

    /// The first entry that this leader has proposed and not applied.
    #[inline]
    pub(crate) fn first_awaited(&self) -> Option<LogIndex> {
        self.proposals.first_awaited()
    }

    /// Answers the proposed commands as unknown, since this replica leads no more.
    pub(crate) fn abandon_proposals(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.proposals.abandon_all(consensus, cx);
    }

    /// Whether reads wait, and a round may be begun for them.
    pub(crate) fn can_begin_round(&self, consensus: &Consensus) -> bool {
        self.reads.can_begin_round(consensus)
    }

    /// The replica on another node has recognised this one in a round: true if that proves any reads.
    ///
    /// # Errors
    /// If no honest node says so.
    pub(crate) fn record_round_ack(
        &mut self,
        from: NodeId,
        number: u64,
        lease_micros: u64,
        consensus: &Consensus,
    ) -> Result<bool, MessageRefusal> {
        self.reads.record_round_ack(from, number, lease_micros, self.proposals.acknowledged_up_to(), consensus)
    }

    /// Whether reads or watches need a newer proof of this follower's state.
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

    /// Whether [`Self::propose`] would send a message without which a follower's watches wait for a heartbeat.
    #[inline]
    pub(crate) fn has_message_for_watches(&self, consensus: &Consensus) -> bool {
        let watches = &self.ranges.watches;
        watches.has_unsent_commit(consensus) || (watches.is_unannounced() && self.can_probe(consensus))
    }

    /// Takes another replica's request for a current index.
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

    /// Takes the leader's answer to this replica's probe.
    pub(crate) fn handle_probe_response(
        &mut self,
        from: NodeId,
        number: u64,
        index: Option<LogIndex>,
        cx: &mut Context<'_>,
    ) {
        self.reads.follower.handle_probe_response(from, number, index, self.shard, cx);
    }

    /// Whether this replica, or a follower while it led, was watched in the last minutes.
    pub(crate) fn was_watched(&self) -> bool {
        self.ranges.watches.was_watched()
    }
}

/// Takes a batch out of its queue. The next batch is likely as long, and gets that room without growing step by step.
fn take_batch<T>(queue: &mut Vec<T>) -> Vec<T> {
    let capacity = queue.len().next_multiple_of(BATCH_CAPACITY_STEP).min(BATCH_CAPACITY_MAX);
    std::mem::replace(queue, Vec::with_capacity(capacity))
}
