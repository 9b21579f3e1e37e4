//! Splits in the state of the cluster.
//!
//! 1. A split is planned: the cut, the epoch and all ids are drawn here, once.
//! 2. A majority of its nodes has copied what the new shard will hold, so that it can serve soon after the split.
//! 3. The shard's group has cut its arc. Only now the new shard gets a row.
//! 4. The new shard goes on by itself, and the split is done.
//!
//! From 2 to 4 no replica of either shard is moved. Before that a plan for the shard's replicas ends the split.
//!
//! Invariant: a split ends in this way only while no map has shown it as prepared. So no leader has proposed it.

use super::{Changes, ClusterRow, ClusterState, KIND_SPLIT, key};
use crate::model::{
    command::NoChangeReason,
    level::Level,
    shard_map::{Arc, ReplicaPlace, ShardRow, Split},
    types::{Epoch, LogIndex, NodeId, Position, ShardId},
};

impl ClusterState {
    /// Whether a shard is being split, or was just split off.
    pub(super) fn is_splitting(&self, shard: ShardId) -> bool {
        self.splits.contains_key(&shard) || self.splits.values().any(|split| split.child == shard)
    }

    /// Plans to split a shard in the middle.
    pub(super) fn plan_split(
        &mut self,
        shard: ShardId,
        epoch: Epoch,
        level: Level,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let ClusterRow { row, plan, .. } = self.rows.get(&shard).ok_or(NoChangeReason::NoShard)?;
        // The child gets its replicas on the nodes of the row, so those must not change meanwhile.
        if self.is_splitting(shard) || plan.is_some() {
            return Err(NoChangeReason::InProgress);
        }
        if row.epoch != epoch {
            return Err(NoChangeReason::Outdated);
        }
        let arc = row.arc.filter(|arc| arc.first < arc.last).ok_or(NoChangeReason::Indivisible)?;
        // Splits under way count too, because each of them adds a row.
        if self.rows.len() + self.splits.len() > level.shards_max() {
            return Err(NoChangeReason::Indivisible);
        }

        // `last_shard` covers the ids that have no row: those of splits that gave way, and those lost in a recovery.
        let known = self.rows.keys().copied().chain(self.splits.values().map(|split| split.child));
        let child = known.max().unwrap_or_default().max(self.last_shard).next();

        // The other half gets another preferred leader, so that both share the load.
        let mut nodes: Vec<_> = row.replicas.iter().map(|place| place.node).collect();
        nodes.rotate_left(1);
        let replicas = nodes.into_iter().map(|node| {
            self.last_replica = self.last_replica.next();
            ReplicaPlace { replica: self.last_replica, node }
        });
        let replicas = replicas.collect();

        let cut = Position(arc.middle().0 + 1);
        let split = Split { child, cut, epoch: epoch.next(), replicas, ready: Vec::new() };
        debug_assert!(arc.first < cut && cut <= arc.last, "a split leaves both shards a position");
        debug_assert!(!self.rows.contains_key(&child), "the id of a shard is drawn once");

        self.record_split(shard, Some(split), changes);
        changes.push(self.counters());
        Ok(())
    }

    /// Ends a split that is not prepared yet. Its nodes delete their copies.
    pub(super) fn abort_split(&mut self, shard: ShardId, changes: &mut Changes) {
        let Some(split) = self.splits.get(&shard).cloned() else { return };
        assert!(!split.is_prepared(), "no leader can have proposed a split that gives way");
        point!(SplitAborted);
        self.record_split(shard, None, changes);
        split.replicas.into_iter().for_each(|place| self.record_removed(place, changes));

        // The child never gets a row, so the counter has to keep its id from being drawn again.
        self.last_shard = self.last_shard.max(split.child);
        changes.push(self.counters());
    }

    /// A node has copied what the new shard will hold.
    pub(super) fn mark_split_ready(&mut self, shard: ShardId, node: NodeId, changes: &mut Changes) {
        let Some(mut split) = self.splits.get(&shard).cloned() else { return };
        let is_its_own = split.replicas.iter().any(|place| place.node == node);
        if let Err(at) = split.ready.binary_search(&node)
            && is_its_own
        {
            split.ready.insert(at, node);
            self.record_split(shard, Some(split), changes);
        }
    }

    /// The shard's group has cut its arc.
    pub(super) fn divide(
        &mut self,
        shard: ShardId,
        child: ShardId,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let split = self.splits.get(&shard).filter(|split| split.child == child).ok_or(NoChangeReason::NoShard)?;

        // A repeated report finds the child's row, and must not cut the arc again.
        let is_divided = self.rows.contains_key(&child);
        let row = self.rows.get_mut(&shard).ok_or(NoChangeReason::NoShard)?;
        let Some(arc) = row.row.arc.filter(|_| !is_divided) else { return Ok(()) };

        row.row.arc = Some(Arc { last: Position(split.cut.0 - 1), ..arc });
        row.row.epoch = split.epoch;
        changes.push(row.record());

        let arc = Some(Arc { first: split.cut, ..arc });
        let new = ShardRow { shard: child, arc, epoch: split.epoch, replicas: split.replicas.clone() };
        let new = ClusterRow { row: new, followed_index: LogIndex(0), plan: None };
        changes.push(new.record());
        self.rows.insert(child, new);
        Ok(())
    }

    /// The new shard goes on by itself.
    pub(super) fn settle(&mut self, shard: ShardId, child: ShardId, changes: &mut Changes) {
        // The split must stay until `divide` has made the child's row from it.
        let is_known = self.splits.get(&shard).is_some_and(|split| split.child == child);
        if is_known && self.rows.contains_key(&child) {
            self.record_split(shard, None, changes);
        }
    }

    fn record_split(&mut self, shard: ShardId, split: Option<Split>, changes: &mut Changes) {
        let record = split.as_ref().map(|split| {
            let mut record = Vec::new();
            split.encode(&mut record);
            record
        });
        changes.push((key(KIND_SPLIT, shard.0), record));
        match split {
            Some(split) => drop(self.splits.insert(shard, split)),
            None => drop(self.splits.remove(&shard)),
        }
    }
}
