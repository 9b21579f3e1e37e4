//! The replicas of a node, with what stands in for the quiescent ones beside each other in memory.
//!
//! A replica that is to be changed is woken first. One that is only read may have missed ticks. Of all that is read
//! only the followers that a leader has heard depend on them.

use std::collections::BTreeMap;

use crate::{
    model::types::ShardId,
    replica::{Replica, quiescence::Quiescence},
};

/// All of them, ascending by shard.
pub(super) struct Replicas {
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

impl Replicas {
    pub(super) fn new(all: BTreeMap<ShardId, Replica>) -> Self {
        let (shards, replicas): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        Self { quiescences: vec![None; shards.len()], shards, replicas }
    }

    /// Adds a replica of a shard that has none here.
    pub(super) fn insert(&mut self, shard: ShardId, replica: Replica) {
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
        Some(self.replicas.remove(place))
    }

    fn place(&self, shard: ShardId) -> Option<usize> {
        // Where nodes hold all shards, the number is the place.
        let likely = usize::try_from(shard.0).ok().filter(|place| self.shards.get(*place) == Some(&shard));
        likely.or_else(|| self.shards.binary_search(&shard).ok())
    }

    pub(super) fn get(&self, shard: ShardId) -> Option<&Replica> {
        self.replicas.get(self.place(shard)?)
    }

    pub(super) fn get_mut(&mut self, shard: ShardId) -> Option<&mut Replica> {
        self.slot(shard).map(Slot::awake)
    }

    /// The shards, ascending.
    pub(super) fn shards(&self) -> &[ShardId] {
        &self.shards
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Replica> + Clone {
        self.replicas.iter()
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

    pub(super) fn slots(&mut self) -> impl Iterator<Item = Slot<'_>> {
        let each = self.shards.iter().zip(&mut self.quiescences).zip(&mut self.replicas);
        each.map(|((shard, quiescence), replica)| Slot { shard: *shard, quiescence, replica })
    }

    /// How many are quiescent.
    #[cfg(test)]
    pub(super) fn quiescent(&self) -> usize {
        self.quiescences.iter().flatten().count()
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
}
