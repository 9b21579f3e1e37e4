//! The replicas of a node in arrays, with what stands in for the quiescent ones beside each other in memory.
//!
//! A replica that is to be changed is woken first. One that is only read may have missed ticks. Of all that is read
//! only the followers that a leader has heard depend on them.

use std::{
    collections::BTreeMap,
    panic::{AssertUnwindSafe, catch_unwind},
};

use crate::{
    model::types::ShardId,
    replica::{Replica, quiescence::Quiescence},
    turn::Context,
};

/// All of them, ascending by shard.
pub(super) struct Slots {
    shards: Vec<ShardId>,
    /// Of the quiescent ones.
    quiescences: Vec<Option<Quiescence>>,
    replicas: Vec<Replica>,
}

/// A replica, and what stands in for it if it is quiescent.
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

    /// Adds a replica of a shard that has none here.
    pub(super) fn insert(&mut self, replica: Replica) {
        let shard = replica.shard();
        assert!(self.place(shard).is_none(), "a node has at most one replica of a shard");
        let place = self.shards.partition_point(|known| *known < shard);
        self.shards.insert(place, shard);
        self.quiescences.insert(place, None);
        self.replicas.insert(place, replica);
    }

    /// Removes the replica of a shard.
    pub(super) fn remove(&mut self, shard: ShardId) -> Option<Replica> {
        let place = self.place(shard)?;
        self.shards.remove(place);
        self.quiescences.remove(place);
        let removed = self.replicas.remove(place);
        assert_eq!(removed.shard(), shard, "the three arrays are in one order");
        Some(removed)
    }

    fn place(&self, shard: ShardId) -> Option<usize> {
        // Where nodes hold all shards, the number is the place.
        let likely = usize::try_from(shard.0).ok().filter(|place| self.shards.get(*place) == Some(&shard));
        likely.or_else(|| self.shards.binary_search(&shard).ok())
    }

    pub(super) fn replica(&self, shard: ShardId) -> Option<&Replica> {
        self.replicas.get(self.place(shard)?)
    }

    pub(super) fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// The shards, ascending.
    pub(super) fn shards(&self) -> &[ShardId] {
        &self.shards
    }

    pub(super) fn slot(&mut self, shard: ShardId) -> Option<Slot<'_>> {
        let place = self.place(shard)?;
        Some(Slot { shard, quiescence: &mut self.quiescences[place], replica: &mut self.replicas[place] })
    }

    /// The stand-in of a replica, if it is quiescent.
    pub(super) fn quiescence(&mut self, shard: ShardId) -> Option<&mut Quiescence> {
        let place = self.place(shard)?;
        self.quiescences[place].as_mut()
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
    /// The replica, awake.
    pub(super) fn awake(self) -> &'a mut Replica {
        if let Some(missed) = self.quiescence.take() {
            self.replica.wake(&missed);
        }
        self.replica
    }

    /// Runs `work` on the replica, woken if it is quiescent, and adds what its memtables have gained to `tables_bytes`.
    ///
    /// Invariant: a panic in it takes the replica out of service, never the node. raft panics on a state that it holds
    /// to be impossible, and one group must not take the others down.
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

        // The wake-up runs inside the guard too, since it steps raft.
        let worked = catch_unwind(AssertUnwindSafe(|| {
            if let Some(missed) = &missed {
                replica.wake(missed);
            }
            work(&mut *replica, &mut *cx)
        }));
        let result = match worked {
            Ok(result) => Some(result),
            Err(panic) => {
                let said = panic.downcast_ref::<String>().map(String::as_str);
                let said = said.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
                let reason = format!("its group reached a state that must be impossible: {said}");
                replica.quarantine(&reason, cx);
                None
            }
        };

        // This counts also after a panic: a replica that is taken out of service has dropped its memtables.
        *tables_bytes = *tables_bytes + replica.table_bytes() - tables_bytes_before;
        result
    }
}
