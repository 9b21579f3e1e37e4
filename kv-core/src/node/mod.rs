//! A node: all replicas of one loop, behind one plain function.
//!
//! [`Node::turn`] takes inputs and returns outputs. It reads no clock, draws no random number and does no
//! IO; the only calls out of it read the key index ([`StateStore::get`], [`StateStore::scan`]).
//!
//! A turn, in order: inputs go to their replicas; writes are proposed, all reads share a round; raft's Readies are
//! taken until no replica has one; decided entries are applied and answered; checkpoints begin where they are due; the
//! records of all shards leave as one block. Messages that need no sync come out before that block, so that followers
//! write while the leader does.
//!
//! Invariant: effects leave a turn only as its outputs. The core has no channel, callback, lock or async function.
//!
//! Invariant: a panic in the work of one replica takes that replica out of service, and never the node. So does a log
//! that turns out not to be the group's. Any other panic in a turn stops the node: the server ends the process.

mod coordinator;
mod dispatch;
mod first_start;
mod map;
mod members;
mod open;
mod planning;
#[cfg(kv_mutants)]
mod planted;
pub mod recovery;
mod repair;
mod replica_loops;
mod replicas;
mod rounds;
mod sessions;
mod snapshot_sender;
mod splits;
#[cfg(test)]
mod tests;
mod users;

pub use self::{
    first_start::{OpenLogError, open_log},
    open::{OpenError, Opening},
    planning::Outlook,
    repair::RepairHold,
};
use self::{
    map::MapKeeper, members::MemberKeeper, planning::PlanKeeper, repair::RepairKeeper, replicas::Replicas,
    splits::SplitKeeper, users::UserKeeper,
};
use crate::{
    model::{
        shard_map::ShardMap,
        types::{Digest, Durability, LogIndex, NodeId, ShardId, Time},
    },
    node::{coordinator::Transactions, snapshot_sender::Streams},
    replica::Replica,
    state::Tree,
    storage::{
        disk::{StateStore, StoreError},
        log::record::LogEntry,
    },
    turn::{
        Unique,
        batcher::Batcher,
        io::{Input, Notice, Output},
        rounds::LeadershipRounds,
        settings::Settings,
    },
};
pub use crate::{
    replica::{Role, ShardStatus, consensus::FollowerStatus, requests::OWN_COMMANDS_MAX},
    turn::AppliedEntry,
};

/// The steady clock moves by at most this between two turns. So a clock that jumps, or a machine that was suspended, makes
/// no key due.
pub const STEADY_STEP_MICROS_MAX: u64 = 1_000_000;

/// A node of a cluster. `S` is its key index.
pub struct Node<S> {
    id: NodeId,
    settings: Settings,
    durability: Durability,
    /// The number of replicas that a shard should have.
    replication: usize,
    store: S,
    replicas: Replicas,
    batcher: Batcher,
    rounds: LeadershipRounds,
    unique: Unique,
    streams: Streams,
    keeper: MapKeeper,
    members: MemberKeeper,
    planning: PlanKeeper,
    repair: RepairKeeper,
    splits: SplitKeeper,
    users: UserKeeper,
    transactions: Transactions,
    seed: u64,
    disk_free_bytes: u64,
    disk_full: bool,
    disk_spent: bool,
    log_full: bool,
    /// Ticks since the log last said how large it is, while it is past its bound.
    log_full_ticks: u64,
    /// The shard whose replica was scrubbed last, and the ticks since.
    scrubbed: (ShardId, u64),
    /// Kept entries are past the node's bound, and none of them may be given up yet.
    kept_full: bool,
    log_stalled: bool,
    stopping: bool,
    /// No client can connect to this node.
    stands_aside: bool,
    /// The time of the last turn.
    last_turn: Time,
    /// The clock by which the times of shards go on: see [`STEADY_STEP_MICROS_MAX`].
    steady: Time,
    /// Whether entries were applied since the histories were last held to their bound.
    has_applied: bool,
    /// Bytes of all replicas' tables when the turn began, and as they are by now: every change of a replica adds to
    /// them.
    tables_bytes: usize,
    tables_bytes_now: usize,
    sessions_bytes: usize,
    /// Bytes of entries that this turn may still apply.
    apply_bytes_left: usize,
    /// Bytes of values that this turn may still read for its answers.
    answer_bytes_left: usize,
    /// Bytes of work that this turn may still do for scans and watches.
    scan_bytes_left: usize,
    /// Replicas that this turn has touched. They are in no order, and some are there more than once, until the passes.
    dirty: Vec<ShardId>,
    /// Replicas that have more to apply than the last turn did.
    unfinished: Vec<ShardId>,
    changed: Vec<ShardId>,
    watched: Option<Vec<AppliedEntry>>,
}

/// A node at the end of a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// Its replicas, ascending by shard.
    pub shards: Vec<ShardStatus>,
    /// Whether it refuses client writes because little disk is left.
    pub disk_full: bool,
    /// Bytes of data for which its disk has room.
    pub room_bytes: u64,
    /// Whether its log's disk has been silent for an election timeout.
    pub log_stalled: bool,
    /// Whether acknowledged async writes are not decided yet.
    pub has_undecided: bool,
    /// How many reads its leaders have answered on a lease since the start, with those for followers.
    pub leased_reads: u64,
}

impl<S: StateStore> Node<S> {
    /// Takes the inputs (they are empty afterwards) and appends outputs.
    ///
    /// `now` should never go back.
    ///
    /// Invariant: no answer is wrong for a step of the clock that a turn can see. After a step back all ages are
    /// unknown, those of undecided async writes included, and deadlines are as far away as they were. A jump forward
    /// makes states old and deadlines past. A step back that hides behind the time since the last turn is not seen, and
    /// makes ages too small by as much. Ages are measured on this node's clock alone, and elections go by ticks.
    ///
    /// A turn takes at most 4,096 inputs or 4 MiB of them: the caller cuts. It applies a bounded part of the decided
    /// entries; if [`Node::has_more`] afterwards, the caller takes another turn.
    pub fn turn(&mut self, now: Time, inputs: &mut Vec<Input>, outputs: &mut Vec<Output>) {
        #[cfg(kv_mutants)]
        crate::mutants::set_clock(now.0);
        self.changed.clear();
        if now < self.last_turn {
            point!(ClockWentBack);
            self.clock_went_back(self.last_turn.micros_since(now));
        }
        let step_max = if mutant!("GE7") { u64::MAX } else { STEADY_STEP_MICROS_MAX };
        self.steady = self.steady.plus_micros(now.micros_since(self.last_turn).min(step_max));
        // The steady clock loses no time between two such pauses, so that leases can go by it.
        if now.micros_since(self.last_turn) > (self.settings.lease_micros() / 2).min(STEADY_STEP_MICROS_MAX) {
            self.rounds.note_pause(self.steady);
        }
        self.last_turn = now;
        self.scan_bytes_left = self.settings.apply_bytes_max;
        self.apply_bytes_left = self.settings.apply_bytes_max;
        self.answer_bytes_left = self.settings.answer_bytes_max;
        self.dirty.append(&mut self.unfinished);
        debug_assert_eq!(
            self.replicas.values().map(Replica::table_bytes).sum::<usize>(),
            self.tables_bytes_now,
            "a replica was changed and its tables not added up"
        );
        self.tables_bytes = self.tables_bytes_now;
        let (mut tick, first_output) = (false, outputs.len());
        for input in inputs.drain(..) {
            tick |= matches!(input, Input::Tick);
            self.take(now, input, outputs);
        }
        self.flush(now, outputs);
        self.go_on_with_replies(first_output, now, outputs);
        self.rounds.emit(outputs);
        self.begin_checkpoints(now, tick, outputs);
        self.has_applied |= self.apply_bytes_left < self.settings.apply_bytes_max;
        if tick && std::mem::take(&mut self.has_applied) {
            self.keep_histories_within_bound();
        }
        self.map_from_meta(outputs);
        self.users_from_meta(outputs);
        self.require_level(outputs);
        if let Some(batch) = self.batcher.emit() {
            outputs.push(Output::LogBatch(batch));
        }
        self.transactions.take_replies(first_output, outputs);
        in_order(&mut self.dirty);
        self.changed.append(&mut self.dirty);
    }

    fn clock_went_back(&mut self, micros: u64) {
        self.replicas.slots().for_each(|slot| slot.awake().clock_went_back(micros));
        self.transactions.clock_went_back(micros);
    }

    /// Past the node's bound of kept entries, of which it has so many bytes, the shards with the most of them give up
    /// what is behind their checkpoints.
    fn keep_logs_within_bound(&mut self, mut total: usize, now: Time, outputs: &mut Vec<Output>) {
        self.kept_full = false;
        if total <= self.settings.kept_node_bytes_max {
            return;
        }
        let mut sizes: Vec<_> = self.replicas.values().map(|replica| (replica.log_bytes(), replica.shard())).collect();
        sizes.sort_unstable();
        while let Some((bytes, shard)) = sizes.pop()
            && total > self.settings.kept_node_bytes_max
        {
            self.with_replica(shard, now, outputs, |replica, cx| replica.relieve_log(cx));
            point!(NodeHeldTooMuchLog);
            self.dirty(shard);
            total -= bytes - self.replicas.get(shard).map_or(0, Replica::log_bytes).min(bytes);
        }
        // The rest waits for marks to be confirmed.
        self.kept_full = total > self.settings.kept_node_bytes_max;
    }

    /// Past the node's bound, the shards with the longest histories forget their oldest changes.
    fn keep_histories_within_bound(&mut self) {
        let mut left = self.settings.watch_history_bytes;
        if self.history_bytes() <= left {
            return;
        }
        let mut sizes: Vec<_> = self.replicas.values().map(Replica::history_bytes).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        while let Some(bytes) = sizes.last().copied().filter(|bytes| *bytes <= left / sizes.len()) {
            left -= bytes;
            sizes.pop();
        }
        let share = left / sizes.len().max(1);
        self.replicas.slots().for_each(|slot| slot.replica.cut_history_to(share));
    }

    fn dirty(&mut self, shard: ShardId) {
        self.dirty.push(shard);
    }

    /// The node's number.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The node's map of the cluster.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        self.keeper.map()
    }

    /// The node as it stands.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        NodeStatus {
            node: self.id,
            shards: self.replicas.values().map(|replica| self.status_of(replica)).collect(),
            disk_full: self.disk_full,
            room_bytes: self.room_bytes(),
            log_stalled: self.log_stalled,
            has_undecided: self.has_undecided(),
            leased_reads: self.rounds.leased(),
        }
    }

    /// Bytes of the changes that its replicas keep for watches.
    #[must_use]
    pub fn history_bytes(&self) -> usize {
        self.replicas.values().map(Replica::history_bytes).sum()
    }

    /// One replica as it stands.
    #[must_use]
    pub fn shard_status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.replicas.get(shard).map(|replica| self.status_of(replica))
    }

    /// The shards that the last turn passed over, ascending. The status of no other has changed, except for the
    /// followers that a leader has heard.
    #[must_use]
    pub fn changed_shards(&self) -> &[ShardId] {
        &self.changed
    }

    /// An entry of a shard's log as it stands in memory, for checks from outside.
    #[must_use]
    pub fn entry(&self, shard: ShardId, index: LogIndex) -> Option<LogEntry> {
        self.replicas.get(shard)?.entry(index)
    }

    /// From now on [`Node::take_applied`] tells what is applied.
    pub fn watch_applied(&mut self) {
        self.watched.get_or_insert_default();
    }

    /// The entries that were applied since the last call; none unless they are watched. They are kept until the caller
    /// takes them.
    #[must_use]
    pub fn take_applied(&mut self) -> Vec<AppliedEntry> {
        self.watched.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The digest of a replica's whole state at its applied index, from a scan of all its records; `None` while the
    /// state is not proven. For checks from outside: it takes as long as the state is large.
    ///
    /// # Errors
    /// If the key index fails.
    pub fn state_digest(&self, shard: ShardId) -> Result<Option<Digest>, StoreError> {
        let Some(replica) = self.replicas.get(shard) else { return Ok(None) };
        let tree = Tree::new(&self.store, replica.id());
        replica.state().map(|state| state.digest_of_all(&tree)).transpose()
    }

    /// Damages a replica's state without an entry in its log; false if it has no proven state. For the simulator
    /// alone.
    #[doc(hidden)]
    pub fn damage_state(&mut self, shard: ShardId, random: u64) -> bool {
        self.replicas.get_mut(shard).is_some_and(|replica| replica.damage_state(random))
    }

    /// Whether the last turn left something to be applied or sent: another one should follow soon, with inputs or without.
    #[must_use]
    pub fn has_more(&self) -> bool {
        !self.unfinished.is_empty() || self.transactions.has_replies()
    }

    /// Whether the node may stop, and no client would gain if it waited: it leads no shard, or no other node takes its
    /// leaderships, no write that was acknowledged early is undecided, and it leaves no locks behind.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.transactions.is_idle()
            && !self.replicas.values().any(|replica| replica.has_to_hand_over() || replica.has_undecided())
    }

    /// The first of the node's shards whose replica has not applied yet what was decided when the node came back, or
    /// what was decided an election timeout ago; `None` if all have caught up.
    #[must_use]
    pub fn lagging_shard(&self) -> Option<ShardId> {
        self.replicas.values().find(|replica| !replica.has_caught_up()).map(Replica::shard)
    }

    /// Whether writes that were acknowledged early are still undecided.
    #[must_use]
    pub fn has_undecided(&self) -> bool {
        self.replicas.values().any(Replica::has_undecided)
    }

    fn refuse(from: NodeId, shard: Option<ShardId>, reason: &'static str, outputs: &mut Vec<Output>) {
        outputs.push(Output::Notice(Notice::Refused { from, shard, reason }));
    }
}

/// Ascending, each once.
fn in_order(shards: &mut Vec<ShardId>) {
    shards.sort_unstable();
    shards.dedup();
}
