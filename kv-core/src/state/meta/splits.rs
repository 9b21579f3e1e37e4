//! Tracks shard splits in the cluster state.
//!
//! 1. The split is planned. The split point, the epoch and all ids are chosen here, exactly once.
//! 2. The split is *prepared*: a majority of its nodes has copied the child shard's data, so that the child can serve
//!    soon after the split.
//! 3. The parent shard's Raft group has applied the split to its arc. Only now does the child shard get a row in the
//!    shard map.
//! 4. The child shard runs independently, and the split is complete.
//!
//! From step 2 to step 4, no replica of either shard is moved. Before step 2, a plan that moves the shard's replicas
//! aborts the split.
//!
//! Invariant: a split is only aborted if no shard map has shown it as prepared, so no leader can have proposed it.

use super::{Changes, ClusterRow, ClusterState, KIND_SPLIT, key};
use crate::model::{
    command::NoChangeReason,
    level::Level,
    shard_map::{Arc, ReplicaPlace, ShardRow, Split},
    types::{Epoch, LogIndex, NodeId, Position, ShardId},
};

impl ClusterState {
    /// Returns whether `shard` is the parent or the child of a split in progress.
    pub(super) fn is_splitting(&self, shard: ShardId) -> bool {
        self.splits.contains_key(&shard) || self.splits.values().any(|split| split.child == shard)
    }

    /// Plans a split of `shard` at the midpoint of its hash range.
    pub(super) fn plan_split(
        &mut self,
        shard: ShardId,
        epoch: Epoch,
        level: Level,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let ClusterRow { row, plan, .. } = self.rows.get(&shard).ok_or(NoChangeReason::NoShard)?;
        // The child's replicas are placed on the parent's nodes, so those must not change during the split.
        if self.is_splitting(shard) || plan.is_some() {
            return Err(NoChangeReason::InProgress);
        }
        if row.epoch != epoch {
            return Err(NoChangeReason::Outdated);
        }
        let arc = row.arc.filter(|arc| arc.first < arc.last).ok_or(NoChangeReason::Indivisible)?;
        // Splits in progress count too, because each will add a row.
        if self.rows.len() + self.splits.len() > level.shards_max() {
            return Err(NoChangeReason::Indivisible);
        }

        // `last_shard` covers the ids that have no row, which come from aborted splits or were lost in a recovery.
        let known = self.rows.keys().copied().chain(self.splits.values().map(|split| split.child));
        let child = known.max().unwrap_or_default().max(self.last_shard).next();

        // Give the child a different preferred leader, to spread the load.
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

    /// Aborts the shard's split, which must not be prepared yet. The split's nodes then delete their copies of the
    /// child's data.
    pub(super) fn abort_split(&mut self, shard: ShardId, changes: &mut Changes) {
        let Some(split) = self.splits.get(&shard).cloned() else { return };
        assert!(!split.is_prepared(), "no leader can have proposed a split that gives way");
        point!(SplitAborted);
        self.record_split(shard, None, changes);
        split.replicas.into_iter().for_each(|place| self.record_removed(place, changes));

        // The child never gets a row, so the counter must prevent its id from being reused.
        self.last_shard = self.last_shard.max(split.child);
        changes.push(self.counters());
    }

    /// Records that `node` has copied the data for the child shard of a split.
    pub(super) fn mark_split_ready(&mut self, shard: ShardId, node: NodeId, changes: &mut Changes) {
        let Some(mut split) = self.splits.get(&shard).cloned() else { return };
        let hosts_child = split.replicas.iter().any(|place| place.node == node);
        if let Err(at) = split.ready.binary_search(&node)
            && hosts_child
        {
            split.ready.insert(at, node);
            self.record_split(shard, Some(split), changes);
        }
    }

    /// Updates the shard map once the parent's Raft group has applied a split: shrinks the parent's hash range, and
    /// adds a row for `child` that covers the rest.
    pub(super) fn divide(
        &mut self,
        shard: ShardId,
        child: ShardId,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let split = self.splits.get(&shard).filter(|split| split.child == child).ok_or(NoChangeReason::NoShard)?;

        // If the child's row already exists, this is a duplicate report and must not split the arc again.
        let is_divided = self.rows.contains_key(&child);
        let row = self.rows.get_mut(&shard).ok_or(NoChangeReason::NoShard)?;
        let Some(arc) = row.row.arc.filter(|_| !is_divided) else { return Ok(()) };

        row.row.arc = Some(Arc { last: Position(split.cut.0 - 1), ..arc });
        row.row.epoch = split.epoch;
        changes.push(row.record());

        let arc = Some(Arc { first: split.cut, ..arc });
        let new = ShardRow { shard: child, arc, epoch: split.epoch, replicas: split.replicas.clone() };
        let new = ClusterRow { row: new, reported_index: LogIndex(0), plan: None };
        changes.push(new.record());
        self.rows.insert(child, new);
        Ok(())
    }

    /// Marks a shard split as complete, once the child shard is running independently.
    pub(super) fn settle(&mut self, shard: ShardId, child: ShardId, changes: &mut Changes) {
        // The split must be kept until `divide` has created the child's row from it.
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
