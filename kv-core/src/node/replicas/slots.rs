//! Stores a node's replicas in parallel arrays, so that the small structs that stand in for quiescent replicas are
//! contiguous in memory.
//!
//! A quiescent replica is woken before it is mutated. Read-only access doesn't wake it, so it may have missed ticks.
//! The only readable state that depends on those ticks is which followers a leader considers recently active.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::{
    model::types::ShardId,
    replica::{Replica, quiescence::Quiescence},
    turn::Context,
};

/// All replicas of a node, stored in parallel arrays in ascending shard order.
pub(super) struct Slots {
    shards: Vec<ShardId>,
    /// For each replica, the small proxy that handles its ticks and heartbeats while it is quiescent (idle), or `None`
    /// if the replica is awake.
    quiescences: Vec<Option<Quiescence>>,
    replicas: Vec<Replica>,
}

/// A mutable view of one replica, together with the proxy that handles its ticks and heartbeats while it is quiescent
/// (idle).
pub(super) struct Slot<'a> {
    pub(super) shard: ShardId,
    pub(super) quiescence: &'a mut Option<Quiescence>,
    pub(super) replica: &'a mut Replica,
}

impl Slots {
    pub(super) fn new(all: BTreeMap<ShardId, Replica>) -> Self {
        let (shards, replicas): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        Self { quiescences: vec![None; shards.len()], shards, replicas }
    }

    /// Adds a replica. Panics if this node already has a replica of the same shard.
    pub(super) fn insert(&mut self, replica: Replica) {
        let shard = replica.shard();
        assert!(self.index_of(shard).is_none(), "a node has at most one replica of a shard");
        let index = self.shards.partition_point(|known| *known < shard);
        self.shards.insert(index, shard);
        self.quiescences.insert(index, None);
        self.replicas.insert(index, replica);
    }

    /// Removes and returns the replica of `shard`, if this node has one.
    pub(super) fn remove(&mut self, shard: ShardId) -> Option<Replica> {
        let index = self.index_of(shard)?;
        self.shards.remove(index);
        self.quiescences.remove(index);
        let removed = self.replicas.remove(index);
        assert_eq!(removed.shard(), shard, "the three arrays are in one order");
        Some(removed)
    }

    fn index_of(&self, shard: ShardId) -> Option<usize> {
        // Fast path: if this node has a replica of every shard, the shard id is the array index.
        let likely = usize::try_from(shard.0).ok().filter(|index| self.shards.get(*index) == Some(&shard));
        likely.or_else(|| self.shards.binary_search(&shard).ok())
    }

    pub(super) fn replica(&self, shard: ShardId) -> Option<&Replica> {
        self.replicas.get(self.index_of(shard)?)
    }

    pub(super) fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// Returns the ids of the shards with a replica on this node, in ascending order.
    pub(super) fn shards(&self) -> &[ShardId] {
        &self.shards
    }

    pub(super) fn slot(&mut self, shard: ShardId) -> Option<Slot<'_>> {
        let index = self.index_of(shard)?;
        Some(Slot { shard, quiescence: &mut self.quiescences[index], replica: &mut self.replicas[index] })
    }

    /// Returns the proxy that handles ticks and heartbeats for the quiescent (idle) replica of `shard`, or `None` if
    /// the replica is awake or doesn't exist.
    pub(super) fn quiescence(&mut self, shard: ShardId) -> Option<&mut Quiescence> {
        let index = self.index_of(shard)?;
        self.quiescences[index].as_mut()
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = Slot<'_>> {
        let each = self.shards.iter().zip(&mut self.quiescences).zip(&mut self.replicas);
        each.map(|((shard, quiescence), replica)| Slot { shard: *shard, quiescence, replica })
    }

    #[cfg(test)]
    pub(super) fn quiescent(&self) -> Vec<ShardId> {
        self.shards
            .iter()
            .zip(&self.quiescences)
            .filter(|(_, rests)| rests.is_some())
            .map(|(shard, _)| *shard)
            .collect()
    }
}

impl<'a> Slot<'a> {
    /// Returns the replica, waking it first if it is quiescent.
    pub(super) fn awake(self) -> &'a mut Replica {
        if let Some(missed) = self.quiescence.take() {
            self.replica.wake(&missed);
        }
        self.replica
    }

    /// Runs `work` on the replica, waking it first if it is quiescent, and updates `tables_bytes` by the change in its
    /// memtable size. Returns `None` if the replica panicked.
    ///
    /// Invariant: a panic in `work` takes only the replica out of service, never the node. raft-rs panics on states
    /// that it considers impossible, and one Raft group must not take down the others.
    #[inline]
    pub(super) fn run_catching_panics<R>(
        self,
        tables_bytes: &mut usize,
        cx: &mut Context<'_>,
        work: impl FnOnce(&mut Replica, &mut Context<'_>) -> R,
    ) -> Option<R> {
        let Slot { quiescence, replica, .. } = self;
        let tables_bytes_before = replica.table_bytes();
        let missed = quiescence.take();

        // Waking the replica steps Raft, so it must also run inside `catch_unwind`.
        let worked = catch_unwind(AssertUnwindSafe(|| {
            if let Some(missed) = &missed {
                replica.wake(missed);
            }
            work(&mut *replica, &mut *cx)
        }));
        let result = match worked {
            Ok(result) => Some(result),
            Err(panic) => {
                let panic_message = panic.downcast_ref::<String>().map(String::as_str);
                let panic_message =
                    panic_message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
                let reason = format!("its group reached a state that must be impossible: {panic_message}");
                replica.quarantine(&reason, cx);
                None
            }
        };

        // Update the total after a panic too, because a quarantined replica drops its memtables.
        *tables_bytes = *tables_bytes + replica.table_bytes() - tables_bytes_before;
        result
    }
}
