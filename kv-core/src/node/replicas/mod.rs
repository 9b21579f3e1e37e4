//! A node's replicas, and the work that is shared between them.
//!
//! [`Replicas`] owns the replicas and tracks which of them the current turn has touched, since only those are advanced
//! at the end of the turn. All work on a replica goes through it, so that panics are caught and memtable sizes are
//! accounted for.
//!
//! - [`slots`] stores the replicas in arrays, and [`replica_loops`] iterates over them.
//! - [`read_rounds`] confirms the leadership of many shards with a single message.
//! - [`snapshot_sender`] sends checkpoints to other nodes, and [`backup_files`] retains the checkpoints that backups
//!   read.
//! - [`maintenance`] enforces the node's limits on Raft logs, watch histories and sessions, and runs the scrub.
//!
//! Idle shards still send heartbeats. These are cheap, because they touch only a small part of each replica's state.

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

/// The replicas on a node, at most one per shard.
pub(super) struct Replicas {
    slots: Slots,
    /// Total size of all replicas' memtables in bytes, updated whenever a replica is modified.
    memtable_bytes: usize,
    /// The shards whose replicas received work in the current event loop turn. Until that work is processed, the list
    /// is unsorted and may contain duplicates.
    touched: Vec<ShardId>,
    /// The shards whose replicas still have committed entries to apply after the last event loop turn.
    unfinished: Vec<ShardId>,
    /// The shards whose replicas were processed in the last event loop turn, in ascending order.
    changed: Vec<ShardId>,
    /// The default durability for writes that don't specify one.
    durability: Durability,
    /// The node's random seed, from which each replica's seed is derived.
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

    /// Returns the replica of `shard`, waking it if it is quiescent. A caller that gives it work must also
    /// [`touch`](Self::touch) it.
    pub(super) fn get_mut(&mut self, shard: ShardId) -> Option<&mut Replica> {
        self.slots.slot(shard).map(Slot::awake)
    }

    /// Returns the local replica of `shard` if it is the leader.
    pub(super) fn leading(&self, shard: ShardId) -> Option<&Replica> {
        self.get(shard).filter(|replica| replica.leads())
    }

    /// Returns the state machine of the local replica of `shard`, or `None` if there is no such replica or its state is
    /// not loaded and verified.
    pub(super) fn state(&self, shard: ShardId) -> Option<&ShardState> {
        self.get(shard)?.state()
    }

    /// Returns the shard of the local replica with the given id, if there is one.
    pub(super) fn shard_of(&self, replica: ReplicaId) -> Option<ShardId> {
        self.iter().find(|own| own.id() == replica).map(Replica::shard)
    }

    /// Returns the shards that have a replica on this node, in ascending order.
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

    /// Returns the shards whose replicas are quiescent.
    #[cfg(test)]
    pub(super) fn quiescent(&self) -> Vec<ShardId> {
        self.slots.quiescent()
    }

    /// Marks the replica of `shard` as having work, so that it is processed at the end of the current event loop turn.
    pub(super) fn touch(&mut self, shard: ShardId) {
        self.touched.push(shard);
    }

    /// Runs `work` on the replica of `shard`, and marks the replica for processing at the end of the current event loop
    /// turn. Returns `None` if there is no local replica, or if `work` panicked.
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

    /// Runs `work` on the replica of `shard` and catches panics. Unlike `work_on`, this does not schedule the replica
    /// to be advanced.
    #[inline]
    fn run<R>(
        &mut self,
        shard: ShardId,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Replica, &mut Context<'_>) -> R,
    ) -> Option<R> {
        self.slots.slot(shard)?.run_catching_panics(&mut self.memtable_bytes, cx, work)
    }

    /// Submits a request to the local replica of its shard, which must exist.
    #[inline]
    pub(super) fn request(&mut self, request: Request, cx: &mut Context<'_>) {
        let id = request.id;
        let durability = self.durability;
        if self.work_on(request.shard, cx, |replica, cx| replica.request(request, durability, cx)).is_none() {
            // The replica panicked, possibly after it queued the command, so the outcome is unknown.
            cx.reply(id, Err(Error::unknown(ErrorKind::Internal, "the replica failed on the request")));
        }
    }

    /// Queues an internal command, for which no client is waiting, for the replica of `shard` to propose. Returns false
    /// if there is no local replica or too many commands are queued.
    pub(super) fn queue(&mut self, shard: ShardId, command: Command) -> bool {
        let Some(replica) = self.get_mut(shard) else { return false };
        let is_queued = replica.queue_internal(command);
        self.touch(shard);
        is_queued
    }

    /// Creates a replica with the initial Raft state in `log`. Writes the creation record to the WAL, opens the
    /// replica, and then runs `start` on it.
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

    /// Fails all pending requests of the replica of `shard`, and then removes the replica.
    pub(super) fn remove(&mut self, shard: ShardId, cx: &mut Context<'_>) {
        self.run(shard, cx, |replica, cx| replica.retire(cx));
        self.memtable_bytes -= self.slots.remove(shard).map_or(0, |replica| replica.table_bytes());
        self.touched.retain(|touched| *touched != shard);
        self.unfinished.retain(|unfinished| *unfinished != shard);
    }

    /// Starts an event loop turn, scheduling the replicas that have work left over from the previous one. Returns the
    /// total memtable size in bytes.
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

    /// Returns the total size of all replicas' memtables, in bytes.
    pub(super) fn memtable_bytes(&self) -> usize {
        self.memtable_bytes
    }

    /// Corrupts the in-memory state of the replica of `shard` for fault injection, and returns whether it did. Also
    /// updates the node's total memtable size, because the corrupted record may be stored as a new copy while a
    /// snapshot still uses the original.
    pub(super) fn corrupt_state(&mut self, shard: ShardId, random: u64) -> bool {
        let Some(replica) = self.get_mut(shard) else { return false };
        let bytes_before = replica.table_bytes();
        let is_corrupted = replica.corrupt_state(random);
        let bytes_after = replica.table_bytes();

        self.memtable_bytes = self.memtable_bytes + bytes_after - bytes_before;
        is_corrupted
    }

    pub(super) fn end_turn(&mut self) {
        debug_assert!(self.changed.is_empty(), "a turn ends once");
        sort_and_dedup(&mut self.touched);
        self.changed.append(&mut self.touched);
    }

    /// Returns the shards that were processed in the last event loop turn, in ascending order.
    pub(super) fn changed(&self) -> &[ShardId] {
        &self.changed
    }

    /// Checks whether the last event loop turn left committed entries unapplied.
    pub(super) fn has_unfinished(&self) -> bool {
        !self.unfinished.is_empty()
    }

    /// Returns the total size of the change histories that the replicas retain for watches, in bytes.
    pub(super) fn history_bytes(&self) -> usize {
        self.iter().map(Replica::history_bytes).sum()
    }
}

/// Derives the random seed for a shard's replica from the node's seed.
pub(super) fn replica_seed(seed: u64, shard: ShardId) -> u64 {
    seed ^ shard.0.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn sort_and_dedup(shards: &mut Vec<ShardId>) {
    shards.sort_unstable();
    shards.dedup();
}
