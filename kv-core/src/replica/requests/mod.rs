//! The requests that wait for one replica: writes until their entry is applied, reads until the state is proven to be
//! new enough.
//!
//! - [`admission`]: a request is refused at once with the reason, or queued.
//! - [`proposals`]: queued commands become entries of the log, of the size that [`entry_size`] allows.
//! - [`reads`]: rounds and [`probes`] prove how new the state must be. A [`lease`] saves rounds.
//! - [`answers`]: each request gets its answer, exactly once.
//! - [`ranges`]: pages and changes are read, within a budget for each turn. [`watches`]: requests wait for changes.
//! - [`blocked`]: reads and writes wait for the locks of transactions over shards.
//! - [`refusals`]: the errors for requests that this replica can't serve.

mod admission;
mod answers;
mod blocked;
mod entry_size;
mod lease;
mod probes;
mod proposals;
mod ranges;
mod reads;
mod refusals;
mod watches;

use std::collections::VecDeque;

pub use self::admission::OWN_COMMANDS_MAX;
use self::{
    blocked::Blocked,
    proposals::Proposals,
    ranges::RangeRead,
    reads::{Read, Reads, Waiter},
    refusals::{not_leading, not_serving},
    watches::Watches,
};
use super::{
    consensus::{Consensus, RoleChange},
    machine::Machine,
};
use crate::{
    model::{
        error::{Error, ErrorKind, Outcome},
        types::{LogIndex, META_SHARD, ReplicaId, RequestId, ShardId, Term, Time, Token},
    },
    storage::disk::StateStore,
    turn::{Context, io::Consistency},
};

/// The requests that wait for one replica.
pub(crate) struct Requests {
    shard: ShardId,
    replica: ReplicaId,
    proposals: Proposals,
    reads: Reads,
    /// Reads of ranges that need no further proof, oldest first.
    ranges: VecDeque<RangeRead>,
    /// Ticks for which they have had no turn.
    starved_ticks: u64,
    watches: Watches,
    blocked: Blocked,
    /// Requests that ask whether a write became durable.
    durable_waits: Vec<DurableWait>,
    generation: OwnGeneration,
}

/// How far a replica is with the generation that it owes since it was opened; see [`crate::state::record::generations`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnGeneration {
    Owed,
    Proposed(Term),
    Applied,
}

struct DurableWait {
    request: RequestId,
    token: Token,
    deadline: Time,
}

impl Requests {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId) -> Self {
        let (proposals, reads) = (Proposals::default(), Reads::default());
        Self {
            shard,
            replica,
            proposals,
            reads,
            ranges: VecDeque::new(),
            starved_ticks: 0,
            watches: Watches::default(),
            blocked: Blocked::default(),
            durable_waits: Vec::new(),
            generation: if shard == META_SHARD { OwnGeneration::Applied } else { OwnGeneration::Owed },
        }
    }

    /// How many requests wait, but for scans and watches. Unless they wait for a lock, those have a bound of their own, so
    /// that they keep no write out.
    pub(crate) fn len(&self) -> usize {
        self.proposals.len() + self.reads.len() + self.blocked.len() + self.durable_waits.len()
    }

    /// Whether no request waits, and no round and no probe is under way.
    pub(crate) fn is_idle(&self) -> bool {
        self.proposals.len() == 0
            && self.reads.is_idle()
            && self.durable_waits.is_empty()
            && self.ranges.is_empty()
            && self.blocked.len() == 0
            && self.watches.is_idle()
    }

    /// Whether writes that were acknowledged early are still undecided.
    pub(crate) fn has_undecided(&self) -> bool {
        self.proposals.has_undecided()
    }

    /// Counts ticks that passed while no request waited.
    pub(crate) fn pass(&mut self, ticks: u64) {
        self.reads.pass(ticks);
        self.watches.pass(ticks);
    }

    /// One tick of the logical clock: requests whose deadline has passed are answered, and questions without an answer
    /// are asked again.
    pub(crate) fn tick<S: StateStore>(&mut self, consensus: &Consensus, machine: &Machine, cx: &mut Context<'_, S>) {
        self.expire(cx);
        self.reads.tick(cx.settings.heartbeat_ticks, consensus.leads());
        self.starved_ticks = if self.ranges.is_empty() { 0 } else { self.starved_ticks + 1 };
        self.tick_watches(consensus, machine, cx);
        self.ask_probe(true, consensus, machine, cx);
    }

    /// Role, term or leader have changed. Reads are asked for anew; writes of a leader that was deposed have an unknown
    /// outcome.
    pub(crate) fn role_changed<S: StateStore>(
        &mut self,
        change: RoleChange,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) {
        if change.is_new_role_or_term {
            self.reads.start_again();
            if change.led_before {
                self.give_up_proposals(consensus, cx);
            }
        }
        if change.leads {
            // The new leader has no other to ask: it proves itself.
            let waiting = std::mem::take(&mut self.reads.follower.waiting);
            point!(ReadMovedToTheLeader if !waiting.is_empty());
            self.reads.waiting.extend(waiting.into_iter().map(Waiter::Read));
        } else {
            self.refuse_what_needs_a_leader(consensus, cx);
        }
    }

    fn refuse_what_needs_a_leader<S: StateStore>(&mut self, consensus: &Consensus, cx: &mut Context<'_, S>) {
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
                Waiter::Probe { .. } => {}
            }
        }
        self.reads.forget_probes();
        for request in requests {
            cx.reply(request, Err(not_leading(consensus, cx)));
        }
    }

    /// Answers all requests that wait for the state, which may not come soon or is not to be shown.
    ///
    /// Invariant: requests are answered at once when the state must come from a peer, or is in dispute. Commands that
    /// were never proposed are answered as not applied, proposed ones as unknown. The accounts of proposed commands
    /// stay: they may still be decided, and reads must wait for those that were acknowledged.
    pub(crate) fn refuse_all<S: StateStore>(&mut self, machine: &Machine, cx: &mut Context<'_, S>) {
        let mut in_vain: Vec<RequestId> = Vec::new();
        self.proposals.retain_queued(|queued| {
            in_vain.extend(queued.waiting.unanswered());
            queued.waiting.answered
        });
        self.blocked.retain_writes(|waiting| {
            in_vain.push(waiting.request);
            false
        });
        self.retain_reads(|read| {
            in_vain.push(read.request);
            false
        });
        for request in in_vain {
            cx.reply(request, Err(not_serving(machine)));
        }
        let mut unknown = self.proposals.end_waits();
        unknown.extend(std::mem::take(&mut self.durable_waits).into_iter().map(|wait| wait.request));
        for request in unknown {
            cx.reply(request, Err(not_serving(machine).with_outcome(Outcome::Unknown)));
        }
    }

    /// The state is lost. The next one may be older, so the age that was proven is forgotten.
    pub(crate) fn state_lost(&mut self) {
        self.reads.follower.fresh_as_of = None;
    }

    /// Whether the state was once proven to be current.
    pub(crate) fn has_proven_state(&self) -> bool {
        self.reads.follower.fresh_as_of.is_some()
    }

    /// The node's clock went back by so much. Deadlines go with it, and the age of the state is not known any more.
    pub(crate) fn clock_went_back(&mut self, micros: u64) {
        self.proposals.clock_went_back(micros);
        self.reads.clock_went_back(micros);
        self.blocked.clock_went_back(micros);
        for range in self.ranges.iter_mut().chain(&mut self.watches.waiting) {
            range.read.deadline = range.read.deadline.minus_micros(micros);
        }
        for wait in &mut self.durable_waits {
            wait.deadline = wait.deadline.minus_micros(micros);
        }
    }

    /// Keeps only the reads of clients for which `keep` says so.
    fn retain_reads(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.ranges.retain(|range| keep(&range.read));
        self.watches.waiting.retain(|range| keep(&range.read));
        self.blocked.retain_reads(&mut keep);
        self.reads.retain(keep);
    }

    /// Answers requests whose deadline has passed.
    fn expire<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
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
            // The node's own; it is queued again if it is lost.
            None => true,
        });
        for waiting in self.proposals.waiting_mut() {
            if !waiting.answered && !keep(waiting.deadline, waiting.request, Outcome::Unknown) {
                point!(WriteExpiredUndecided);
                waiting.answered = true;
            }
        }
        self.blocked.retain_writes(|waiting| keep(waiting.deadline, waiting.request, Outcome::NotApplied));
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
    pub(crate) fn state_loaded<S: StateStore>(&mut self, index: LogIndex, cx: &mut Context<'_, S>) {
        self.give_up_proposals_up_to(index, cx);
    }
}
