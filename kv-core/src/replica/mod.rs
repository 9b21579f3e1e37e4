//! A replica of one shard: consensus, the state with its snapshots, and the requests that wait.
//!
//! Each of the three owns its part alone, and [`Replica`] says in which order they work. So a put goes through a turn
//! ([`Replica::advance`]):
//!
//! 1. *admit*: the request is checked and its command queued ([`Requests::admit`]);
//! 2. *propose*: all commands that were queued become entries of the log, and one round is begun for all reads
//!    ([`Requests::propose`], [`Requests::begin_round`]);
//! 3. *sync*: raft's Readies are taken until there is none. A leader's messages leave at once, the rest waits for the
//!    block that holds the Ready's records ([`Consensus::take_ready`], [`Consensus::release`]);
//! 4. *apply*: decided entries change the state ([`Machine::apply_next`]);
//! 5. *answer*: the request gets the outcome of its command ([`Requests::answer_applied`]).
//!
//! A [`Fault`] of the state concerns all three: [`Replica::handle`] is the one place that deals with it.

#[cfg(feature = "node")]
pub(crate) mod consensus;
mod events;
mod expiry;
#[cfg(feature = "node")]
pub(crate) mod machine;
pub(crate) mod quiescence;
#[cfg(feature = "node")]
pub(crate) mod requests;
mod rounds;
mod status;
mod transactions;

use std::collections::BTreeSet;

pub use self::status::{Role, ShardStatus};
use self::{
    consensus::{BadLog, Consensus},
    machine::{Fault, Machine},
    requests::Requests,
};
use crate::{
    membership::planner::ShardSize,
    model::{
        command::Command,
        configuration::Configuration,
        level::Level,
        shard_map::{CheckedMap, ReplicaPlace, Split},
        types::{BatchNumber, LogIndex, NodeId, ReplicaId, ShardId, Term, Time},
    },
    state::{ShardState, record::StateHeader},
    storage::{
        disk::StateStore,
        log::record::{Boundary, RecoveredShard},
    },
    turn::{
        Context,
        io::{Durability, Notice, Request},
        message::RaftMessage,
        settings::Settings,
    },
};

/// Passes over a replica in one turn. Work that is left after them waits for the next turn.
const PASSES_MAX: usize = 8;

/// A replica of one shard.
pub(crate) struct Replica {
    consensus: Consensus,
    machine: Machine,
    requests: Requests,
    /// The size of the newest checkpoint.
    size: ShardSize,
}

/// All that a replica needs to start.
pub(crate) struct ReplicaOpening {
    pub(crate) shard: ShardId,
    pub(crate) recovered: RecoveredShard,
    /// The newest checkpoint's place and the configuration there, if one is readable.
    pub(crate) checkpoint: Option<Boundary>,
    pub(crate) initial: Option<StateHeader>,
    pub(crate) seed: u64,
}

impl Replica {
    /// Begins from the log and the newest checkpoint.
    ///
    /// # Errors
    /// If the log has lost what it once held: then nothing may be answered on its strength.
    pub(crate) fn open(opening: ReplicaOpening, settings: &Settings) -> Result<Self, BadLog> {
        let ReplicaOpening { shard, recovered, checkpoint, initial, seed } = opening;
        let (id, install) = (recovered.replica, recovered.install.clone());
        Ok(Self {
            consensus: Consensus::open(shard, recovered, checkpoint, seed, settings)?,
            machine: Machine::new(shard, id, seed, initial, install),
            requests: Requests::new(shard, id),
            size: ShardSize::default(),
        })
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.consensus.shard()
    }

    pub(crate) fn id(&self) -> ReplicaId {
        self.consensus.id()
    }

    /// The state, if it is live.
    pub(crate) fn state(&self) -> Option<&ShardState> {
        self.machine.state()
    }

    /// The size of the newest checkpoint.
    pub(crate) fn size(&self) -> ShardSize {
        self.size
    }

    pub(crate) fn leads(&self) -> bool {
        self.consensus.leads()
    }

    /// The node of the leader, if the replica knows one.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.consensus.leader()
    }

    /// Whether the replica leads, or has heard the leader lately.
    pub(crate) fn hears_leader(&self) -> bool {
        self.consensus.hears_leader()
    }

    pub(crate) fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        self.consensus.node_of(replica)
    }

    pub(crate) fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.consensus.replica_on(node)
    }

    /// Whether a node has, or may have, a replica of the group.
    pub(crate) fn may_be_on(&self, node: NodeId, map: &CheckedMap) -> bool {
        self.consensus.may_be_on(node, map)
    }

    /// Whether the replica was removed from its group for good.
    pub(crate) fn is_removed(&self, map: &CheckedMap) -> bool {
        // Only this list proves it: a plan that drops the replica may be given up, and the group may still need its vote.
        map.map().members.removed.contains_key(&self.id())
    }

    /// The group's replicas, with the index at which it has them, if the meta shard must hear of them.
    pub(crate) fn news(&self, map: &CheckedMap) -> Option<(LogIndex, Configuration)> {
        self.consensus.news(map).map(|configuration| (self.consensus.handed_out(), configuration))
    }
}

/// A turn.
impl Replica {
    /// Takes a request; it is answered now, or later, exactly once.
    pub(crate) fn request<S: StateStore>(&mut self, request: Request, default: Durability, cx: &mut Context<'_, S>) {
        let admitted = self.requests.admit(request, default, &mut self.consensus, &self.machine, cx);
        self.check(admitted, cx);
    }

    /// Queues a command of the node's own, unless too many wait. No request waits for it.
    pub(crate) fn queue_own(&mut self, command: Command) -> bool {
        self.requests.queue_own(command)
    }

    pub(crate) fn term(&self) -> Term {
        self.consensus.term()
    }

    /// Takes a message of the group from another node.
    pub(crate) fn step<S: StateStore>(&mut self, from: NodeId, message: &RaftMessage, cx: &mut Context<'_, S>) {
        if self.machine.is_quarantined() {
            return;
        }
        let is_log_full = self.machine.is_log_full(&self.consensus, cx);
        let stepped = self.consensus.step(from, message, is_log_full, cx);
        self.check(stepped.map_err(Fault::BadLog), cx);
    }

    /// One tick of the logical clock.
    pub(crate) fn tick<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        if self.machine.is_quarantined() {
            return;
        }
        self.expire_keys(cx);
        self.consensus.tick(self.machine.applied(), self.requests.has_proven_state(), cx);
        let machine = &self.machine;
        if self.consensus.carry_out_plan(machine.applied().is_some(), |voter| machine.doubts(voter), cx) {
            self.machine.ask_for_reports(&self.consensus, cx);
        }
        self.requests.tick(&self.consensus, &self.machine, cx);
        self.machine.tick_transfer(&self.consensus, cx);
    }

    /// Proposes, syncs, applies and answers until nothing is left, or the turn may do no more. Gives raft's messages
    /// with snapshots that other replicas need.
    pub(crate) fn advance<S: StateStore>(&mut self, cx: &mut Context<'_, S>) -> Vec<RaftMessage> {
        let mut unsent = Vec::new();
        // An entry that is applied may free a round or end a hand-over, so that a second pass finds more to do.
        for _ in 0..PASSES_MAX {
            self.unblock(cx);
            self.propose(cx);
            self.take_readies(&mut unsent, cx);
            self.observe_role(cx);
            self.apply_and_answer(cx);
            let can_go_on = self.requests.can_begin_round(&self.consensus) || self.requests.can_unblock(&self.machine);
            if !self.consensus.has_ready() && !can_go_on {
                break;
            }
        }
        unsent
    }

    /// Proposes all commands that were queued, and asks other replicas for all reads that wait.
    fn propose<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        if !self.machine.is_quarantined() {
            self.requests.propose(&mut self.consensus, &self.machine, cx);
            self.requests.begin_round(&mut self.consensus, cx);
            self.requests.ask_probe(false, &self.consensus, &self.machine, cx);
        }
    }

    /// Takes Readies until there is none. Messages with snapshots are added to `unsent`: the node sends the files
    /// first.
    fn take_readies<S: StateStore>(&mut self, unsent: &mut Vec<RaftMessage>, cx: &mut Context<'_, S>) {
        while self.consensus.has_ready() {
            if let Some(install) = self.consensus.take_ready(cx, unsent) {
                self.machine.begin_install(install, &mut self.consensus);
                self.requests.state_lost();
            }
            self.release(None, unsent, cx);
        }
        if self.consensus.forget_refused_snapshot() {
            self.machine.snapshot_refused(cx);
        }
    }

    /// The log has synced all blocks up to this one. Gives raft's messages with snapshots that other replicas need.
    pub(crate) fn synced<S: StateStore>(&mut self, batch: BatchNumber, cx: &mut Context<'_, S>) -> Vec<RaftMessage> {
        let mut unsent = Vec::new();
        self.release(Some(batch), &mut unsent, cx);
        unsent
    }

    /// Lets go of the Readies whose blocks are synced.
    fn release<S: StateStore>(
        &mut self,
        synced: Option<BatchNumber>,
        unsent: &mut Vec<RaftMessage>,
        cx: &mut Context<'_, S>,
    ) {
        while let Some(released) = self.consensus.release(synced, cx, unsent) {
            if released.is_install {
                self.machine.install_synced(&self.consensus, cx);
            }
        }
    }

    /// Tells requests and the node if role, term or leader have changed.
    fn observe_role<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        let Some(change) = self.consensus.observe() else { return };
        point!(LeaderUnproven if change.leads && self.state().is_none());
        self.requests.role_changed(change, &self.consensus, cx);
        let (shard, term, leader) = (self.shard(), self.consensus.term(), self.leader());
        cx.notice(Notice::Role { shard, leads: change.leads, term, leader });
    }

    /// Applies decided entries and answers the requests that waited for them.
    fn apply_and_answer<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        // Before anything is applied: its outcome may be wrong here.
        if self.machine.is_disputed() {
            self.requests.refuse_all(&self.machine, cx);
        }
        if Machine::may_apply(cx) {
            let applied = self.apply(cx);
            if applied.is_err() {
                return self.check(applied, cx);
            }
        }
        self.requests.settle_probe(&self.machine);
        if !self.machine.is_disputed() {
            let answered = self.requests.answer_waiting(&self.consensus, &self.machine, cx);
            self.check(answered, cx);
            let answered = self.requests.answer_ranges(&self.consensus, &mut self.machine, cx);
            self.check(answered, cx);
        }
    }

    fn apply<S: StateStore>(&mut self, cx: &mut Context<'_, S>) -> Result<(), Fault> {
        let (mut is_first, awaited) = (true, self.requests.first_awaited());
        while let Some(applied) = self.machine.apply_next(is_first, awaited, &self.consensus, cx)? {
            is_first = false;

            let (index, is_mark) = (applied.index, applied.commands.iter().any(Command::is_mark));
            let answered = self.requests.answer_applied(applied, &self.consensus, &self.machine, cx);
            if is_mark {
                self.machine.pass_mark(index, &self.consensus, cx);
            }
            answered?;
        }
        Ok(())
    }

    /// Whether only the bounds of this turn have kept entries from being applied, or scans from being answered.
    pub(crate) fn has_more_work<S: StateStore>(&self, cx: &Context<'_, S>) -> bool {
        self.machine.has_more_to_apply(&self.consensus, cx) || self.requests.has_ranges_to_read(&self.machine)
    }

    /// Each tick, and when something asks for a checkpoint: begins one if it is due, or has a mark proposed.
    pub(crate) fn checkpoint_if_due<S: StateStore>(&mut self, is_tick: bool, cx: &mut Context<'_, S>) {
        if self.machine.checkpoint_if_due(is_tick, &self.consensus, cx) {
            self.requests.queue_own(Command::Mark);
        }
        if is_tick {
            self.machine.release_log_of_caught_up(&self.consensus);
        }
    }
}

/// Faults.
impl Replica {
    fn check<S: StateStore, E: Into<Fault>>(&mut self, result: Result<(), E>, cx: &mut Context<'_, S>) {
        if let Err(fault) = result {
            self.handle(fault.into(), cx);
        }
    }

    /// The replica can't go on with its state, or with its log.
    fn handle<S: StateStore>(&mut self, fault: Fault, cx: &mut Context<'_, S>) {
        match fault {
            Fault::Distrusted(reason) => self.reload(reason, cx),
            Fault::NoCheckpoint(reason) => {
                self.machine.await_peer_state(reason, cx);
                self.requests.refuse_all(&self.machine, cx);
            }
            Fault::Outvoted => {
                self.machine.discard(&mut self.consensus);
                self.requests.state_lost();
                self.requests.refuse_all(&self.machine, cx);
                self.machine.delete_files(cx);
            }
            Fault::BadLog(reason) => self.quarantine(reason, cx),
        }
    }

    /// The state can't be trusted any more: it is loaded again, and the log applied to it.
    pub(crate) fn reload<S: StateStore>(&mut self, reason: String, cx: &mut Context<'_, S>) {
        if !self.machine.is_quarantined() {
            self.machine.reload(reason, &mut self.consensus, cx);
            self.requests.state_lost();
        }
    }

    /// The replica was removed from its group: it answers all that waits, and takes part in nothing any more.
    pub(crate) fn retire<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        self.machine.retire();
        self.consensus.take_out_of_service();
        self.requests.give_up_proposals(&self.consensus, cx);
        self.requests.refuse_all(&self.machine, cx);
    }

    /// Takes the replica out of service: it answers no request and acknowledges no entry until the node is started
    /// again.
    pub(crate) fn quarantine<S: StateStore>(&mut self, reason: &str, cx: &mut Context<'_, S>) {
        if self.machine.is_quarantined() {
            return;
        }
        self.machine.quarantine(reason);
        self.consensus.take_out_of_service();
        self.requests.give_up_proposals(&self.consensus, cx);
        self.requests.refuse_all(&self.machine, cx);
        cx.notice(Notice::Quarantined { shard: self.shard(), reason: reason.to_owned() });
    }
}

/// Leadership.
impl Replica {
    /// The preferred leader of a new shard campaigns at once.
    pub(crate) fn campaign_first(&mut self, steady: Time) {
        self.consensus.campaign_first(steady);
    }

    /// The node is about to stop: the replica hands its leadership over, and takes none.
    pub(crate) fn prepare_to_stop(&mut self) {
        self.note_before_stop();
        self.consensus.prepare_to_stop();
    }

    /// Whether an entry of this leader's own term is decided.
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.consensus.has_committed_in_term()
    }

    /// Whether the shard can be split as planned: its group is not being changed, and is on the nodes of the plan.
    pub(crate) fn may_split(&self, split: &Split) -> bool {
        let configuration = self.consensus.configuration();
        let nodes =
            |places: &mut dyn Iterator<Item = ReplicaPlace>| places.map(|place| place.node).collect::<BTreeSet<_>>();
        // The split child begins with the planned replicas as its voters, and each must come from a voter of this shard.
        !configuration.is_joint()
            && configuration.learners.is_empty()
            && self.state().is_some_and(|state| state.level() >= Level::MEMBERS)
            && nodes(&mut configuration.voter_places()) == nodes(&mut split.replicas.iter().copied())
    }

    /// Whether this replica leads and may still find another that takes the leadership, or has to note the shard's time.
    pub(crate) fn has_to_hand_over(&self) -> bool {
        self.consensus.has_to_hand_over() || self.is_noting()
    }

    /// Whether it has applied all that was decided when it came back, and all that was decided an election timeout ago.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.state().is_some() && self.consensus.has_caught_up()
    }

    /// Whether Readies wait for the log.
    pub(crate) fn waits_for_log(&self) -> bool {
        self.consensus.waits_for_log()
    }

    /// A message to another replica did not arrive.
    pub(crate) fn undelivered(&mut self, to: ReplicaId) {
        self.consensus.undelivered(to);
    }

    /// The node's clock went back by so much.
    pub(crate) fn clock_went_back(&mut self, micros: u64) {
        self.requests.clock_went_back(micros);
    }
}

/// Loads, checkpoints and consistency checks.
impl Replica {
    /// Has the state loaded and proven.
    pub(crate) fn load<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        self.machine.load(&self.consensus, cx);
    }

    /// Another replica, or the log on disk, needs a newer checkpoint.
    pub(crate) fn want_checkpoint(&mut self) {
        self.machine.want_checkpoint();
    }

    /// Whether the key index has all that the state had at this index.
    pub(crate) fn has_inserted(&self, index: LogIndex) -> bool {
        self.machine.checkpoint_index() >= Some(index) && !self.machine.is_busy()
    }

    /// The index of the newest checkpoint with which a majority agrees.
    pub(crate) fn confirmed_index(&self) -> Option<LogIndex> {
        self.consensus.confirmed_checkpoint()
    }

    /// The shard keeps the log's oldest segment: it gives up all log behind its checkpoint.
    pub(crate) fn unpin_log<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        self.machine.unpin_log(&mut self.consensus, cx);
    }

    /// The node holds too much log: this replica gives up all that it can spare.
    pub(crate) fn relieve_log<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        self.machine.relieve_log(&mut self.consensus, cx);
    }
}

/// Snapshots that are sent to other replicas and received from them.
impl Replica {
    /// Keeps the log above an index for a replica that is being sent a snapshot.
    pub(crate) fn retain_log_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        self.machine.retain_log_for(replica, index, ticks);
    }

    /// A snapshot that raft wanted sent has arrived, or has not.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, is_complete: bool) {
        if !self.machine.is_quarantined() {
            if !is_complete {
                self.machine.release_log_for(to);
            }
            self.consensus.snapshot_sent(to, is_complete);
        }
    }
}
