//! The replicas of a node, and the work that they share.
//!
//! [`Replicas`] holds them, and knows which of them a turn has touched: only those get a pass at its end. It is the one
//! way to run a replica, so that a panic is caught and the bytes of memtables are added up.
//!
//! - [`slots`]: the arrays. [`replica_loops`]: the loops over them.
//! - [`read_rounds`]: one message proves the leadership of many shards.
//! - [`snapshot_sender`]: checkpoints on their way to other nodes. [`backup_files`]: those that backups read.
//! - [`maintenance`]: the node's bounds on logs, histories and sessions, and the scrub.

pub(super) mod backup_files;
mod large_move;
pub(super) mod maintenance;
mod piece_window;
pub(super) mod read_rounds;
mod replica_loops;
mod slots;
pub(super) mod snapshot_sender;
mod write_credit;

use std::collections::BTreeMap;

use self::slots::{Slot, Slots};
use crate::{
    model::{
        command::Command,
        error::{Error, ErrorKind},
        types::{Durability, ReplicaId, ShardId},
    },
    replica::{Replica, ReplicaInit},
    state::ShardState,
    storage::log::record::{Boundary, Record, RecoveredShard},
    turn::{
        Context,
        io::{Notice, Request},
    },
};

/// The replicas of a node, at most one of each shard.
pub(super) struct Replicas {
    slots: Slots,
    /// Bytes of all memtables: every change of a replica adds to them.
    memtable_bytes: usize,
    /// Replicas that this turn has touched. They are in no order, and some are there more than once, until the passes.
    touched: Vec<ShardId>,
    /// Replicas that have more to apply than the last turn did.
    unfinished: Vec<ShardId>,
    /// Replicas that the last turn has passed over, ascending.
    changed: Vec<ShardId>,
    /// The durability of writes that name none.
    durability: Durability,
    /// The node's seed.
    seed: u64,
}

impl Replicas {
    pub(super) fn new(all: BTreeMap<ShardId, Replica>, durability: Durability, seed: u64) -> Self {
        Self {
            slots: Slots::new(all),
            memtable_bytes: 0,
            touched: Default::default(),
            unfinished: Default::default(),
            changed: Default::default(),
            durability,
            seed,
        }
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.slots.replica(shard)
    }

    /// A replica, awake. Whoever gives it work must also [`touch`](Self::touch) it.
    pub(super) fn get_mut(&mut self, shard: ShardId) -> Option<&mut Replica> {
        self.slots.slot(shard).map(Slot::awake)
    }

    /// The replica of a shard, if it leads.
    pub(super) fn leading(&self, shard: ShardId) -> Option<&Replica> {
        self.get(shard).filter(|replica| replica.leads())
    }

    /// The state of a shard, if its replica here has a live one.
    pub(super) fn state(&self, shard: ShardId) -> Option<&ShardState> {
        self.get(shard)?.state()
    }

    /// The shard of a replica that is here.
    pub(super) fn shard_of(&self, replica: ReplicaId) -> Option<ShardId> {
        self.iter().find(|own| own.id() == replica).map(Replica::shard)
    }

    /// The shards, ascending.
    pub(super) fn shards(&self) -> &[ShardId] {
        self.slots.shards()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Replica> {
        self.slots.replicas().iter()
    }

    /// Wakes all replicas, and runs `work` on each.
    pub(super) fn wake_all(&mut self, work: impl FnMut(&mut Replica)) {
        self.slots.all().map(Slot::awake).for_each(work);
    }

    /// The shards whose replicas are quiescent.
    #[cfg(test)]
    pub(super) fn quiescent(&self) -> Vec<ShardId> {
        self.slots.quiescent()
    }

    /// Gives a replica a pass at the end of this turn.
    pub(super) fn touch(&mut self, shard: ShardId) {
        self.touched.push(shard);
    }

    /// Runs `work` on a replica and touches it. `None` if the replica is not here, or has panicked.
    #[inline]
    pub(super) fn work_on<R>(
        &mut self,
        shard: ShardId,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Replica, &mut Context<'_>) -> R,
    ) -> Option<R> {
        self.touch(shard);
        self.run(shard, cx, work)
    }

    /// The same without touching it.
    #[inline]
    fn run<R>(
        &mut self,
        shard: ShardId,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Replica, &mut Context<'_>) -> R,
    ) -> Option<R> {
        self.slots.slot(shard)?.run_catching_panics(&mut self.memtable_bytes, cx, work)
    }

    /// Gives a request to a replica that is here.
    #[inline]
    pub(super) fn request(&mut self, request: Request, cx: &mut Context<'_>) {
        let id = request.id;
        let durability = self.durability;
        if self.work_on(request.shard, cx, |replica, cx| replica.request(request, durability, cx)).is_none() {
            // The replica has panicked, perhaps after it had queued the command, so the outcome is unknown.
            cx.reply(id, Err(Error::unknown(ErrorKind::Internal, "the replica failed on the request")));
        }
    }

    /// Has a replica propose a command for which no request waits. False if the replica is not here, or too many wait.
    pub(super) fn queue(&mut self, shard: ShardId, command: Command) -> bool {
        let Some(replica) = self.get_mut(shard) else { return false };
        let is_queued = replica.queue_internal(command);
        self.touch(shard);
        is_queued
    }

    /// Logs the creation of a replica whose log begins as `log` says, opens it, and runs `start` on it.
    pub(super) fn create(
        &mut self,
        shard: ShardId,
        log: RecoveredShard,
        checkpoint: Option<Boundary>,
        cx: &mut Context<'_>,
        start: impl FnOnce(&mut Replica, &mut Context<'_>),
    ) {
        assert!(log.entries.is_empty(), "the record of a creation holds no entries");
        let replica = log.replica;
        let hard_state = log.hard_state;
        let boundary = log.boundary.clone();
        cx.outbox.batcher.push(vec![Record::Create { shard, replica, hard_state, boundary }]);
        let seed = replica_seed(self.seed, shard);
        match Replica::open(ReplicaInit { shard, recovered: log, checkpoint, initial: None, seed }, cx.settings) {
            Ok(opened) => {
                debug_assert_eq!(opened.table_bytes(), 0, "a replica has no memtable before its state is loaded");
                self.slots.insert(opened);
                self.work_on(shard, cx, start);
                cx.notice(Notice::ReplicaCreated { shard, replica });
            }
            Err(bad) => cx.notice(Notice::Quarantined { shard, reason: bad.0 }),
        }
    }

    /// Has a replica answer all that waits for it, and drops it.
    pub(super) fn remove(&mut self, shard: ShardId, cx: &mut Context<'_>) {
        self.run(shard, cx, |replica, cx| replica.retire(cx));
        self.memtable_bytes -= self.slots.remove(shard).map_or(0, |replica| replica.table_bytes());
        self.touched.retain(|touched| *touched != shard);
        self.unfinished.retain(|unfinished| *unfinished != shard);
    }

    /// Begins a turn with the replicas that the last one has left unfinished. Returns the bytes of all memtables.
    pub(super) fn begin_turn(&mut self) -> usize {
        debug_assert_eq!(
            self.iter().map(Replica::table_bytes).sum::<usize>(),
            self.memtable_bytes,
            "every change of a replica adds up its memtables"
        );
        self.changed.clear();
        self.touched.append(&mut self.unfinished);
        self.memtable_bytes
    }

    /// The bytes of all memtables.
    pub(super) fn memtable_bytes(&self) -> usize {
        self.memtable_bytes
    }

    /// Injects a fault into a replica's state. The memtable grows if a pin has sealed the damaged record.
    pub(super) fn corrupt_state(&mut self, shard: ShardId, random: u64) -> bool {
        let Some(replica) = self.get_mut(shard) else { return false };
        let bytes_before = replica.table_bytes();
        let is_damaged = replica.corrupt_state(random);
        let bytes_after = replica.table_bytes();

        self.memtable_bytes = self.memtable_bytes + bytes_after - bytes_before;
        is_damaged
    }

    pub(super) fn end_turn(&mut self) {
        debug_assert!(self.changed.is_empty(), "a turn ends once");
        sort_and_dedup(&mut self.touched);
        self.changed.append(&mut self.touched);
    }

    /// The shards that the last turn has passed over, ascending.
    pub(super) fn changed(&self) -> &[ShardId] {
        &self.changed
    }

    /// Whether the last turn has left entries to be applied.
    pub(super) fn has_unfinished(&self) -> bool {
        !self.unfinished.is_empty()
    }

    /// Bytes of the changes that the replicas keep for watches.
    pub(super) fn history_bytes(&self) -> usize {
        self.iter().map(Replica::history_bytes).sum()
    }
}

/// The seed of a replica, from that of its node.
pub(super) fn replica_seed(seed: u64, shard: ShardId) -> u64 {
    seed ^ shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Ascending, each once.
fn sort_and_dedup(shards: &mut Vec<ShardId>) {
    shards.sort_unstable();
    shards.dedup();
}
