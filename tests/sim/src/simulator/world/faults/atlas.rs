//! The fault atlas. It decides which disks may be damaged: every shard keeps a majority of whole replicas, and all
//! other damage is allowed.
//!
//! A replica is whole if its node's log and its own files are undamaged. A node's log counts as damaged for good from
//! the first damage on; it may then be damaged again and again. A replica's files count as damaged until a later start
//! has proven its state, from other files or from a peer. If the damage took its note of confirmation, that start must
//! also find a confirmed checkpoint. Damage counts even if it turns out to be harmless.
//!
//! A shard whose replicas move needs a majority in several sets of voters: those of its present configurations, and those
//! of its plans ([`crate::simulator::world::members::groups`] keeps these sets). Damage that was allowed once is allowed again only if
//! that still holds.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::{ReplicaId, ShardId};

use crate::simulator::{plan::Plan, world::cluster::machine::bootstrap_record};

/// The replicas of a cluster, and the damage to their disks.
#[derive(Clone, Debug)]
pub struct Atlas {
    shards: BTreeMap<ShardId, Group>,
    /// Nodes whose logs were damaged.
    logs: BTreeSet<usize>,
    /// Replicas whose files were damaged, each with the number of the node's start that was under way or scheduled
    /// then.
    files: BTreeMap<(usize, ShardId), u64>,
    /// Replicas that were removed with damaged files. A crash before the tombstone is synced brings them back.
    removed: BTreeSet<ReplicaId>,
    /// No further damage is allowed for now.
    is_closed: bool,
}

/// A shard's replicas, as far as the atlas needs them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The nodes of all replicas.
    pub replicas: BTreeMap<ReplicaId, usize>,
    /// The sets of nodes with voters. Each of them must keep a majority.
    pub voters: Vec<BTreeSet<usize>>,
}

impl Atlas {
    /// The atlas of a plan's cluster, without damage.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let layout = bootstrap_record(plan).layout();
        let group = |row: &kv_core::shard_map::ShardRow| {
            let places = row.replicas.iter().map(|place| (place.replica, place.node.0 as usize - 1));
            let replicas: BTreeMap<_, _> = places.collect();
            Group { voters: vec![replicas.values().copied().collect()], replicas }
        };
        let shards = layout.shards.iter().map(|row| (row.shard, group(row))).collect();
        Self { shards, logs: BTreeSet::new(), files: BTreeMap::new(), removed: BTreeSet::new(), is_closed: false }
    }

    /// Takes the groups as they are now. With `is_closed` no further damage is allowed.
    pub fn update_groups(&mut self, groups: BTreeMap<ShardId, Group>, is_closed: bool) {
        self.shards = groups;
        self.is_closed = is_closed;
    }

    /// Whether a shard may get voters on these nodes: a majority of them must be whole.
    #[must_use]
    pub fn admits_voters(&self, shard: ShardId, nodes: &BTreeSet<usize>) -> bool {
        self.keeps_quorum(shard, nodes)
    }

    /// Forgets the damage to the files of a replica that was deleted.
    pub fn forget_files(&mut self, node: usize, shard: ShardId, replica: ReplicaId) {
        self.removed.extend(self.files.remove(&(node, shard)).map(|_| replica));
    }

    /// Whether a replica had damaged files when it was removed.
    #[must_use]
    pub fn was_removed_corrupt(&self, replica: ReplicaId) -> bool {
        self.removed.contains(&replica)
    }

    /// Whether this node's log may be damaged. If so, it counts as damaged from now on.
    pub fn admits_log(&mut self, node: usize) -> bool {
        let added = self.logs.insert(node);
        let admitted = self.shards.keys().all(|shard| self.admits_corruption(node, *shard));
        if !admitted && added {
            self.logs.remove(&node);
        }
        admitted
    }

    /// Whether the files of a replica may be damaged. If so, they count as damaged until a start after `start` has
    /// proven the replica's state.
    pub fn admits_files(&mut self, node: usize, shard: ShardId, start: u64) -> bool {
        let before = self.files.get(&(node, shard)).copied();
        self.files.insert((node, shard), before.map_or(start, |before| before.max(start)));
        let admitted = self.admits_corruption(node, shard);
        if !admitted && before.is_none() {
            self.files.remove(&(node, shard));
        }
        admitted
    }

    /// Whether the state of a replica may be altered in a way that no start can detect by itself. If so, the replica
    /// counts as damaged until its state is known to be right again and a later start has proven it.
    pub fn admits_wrong_state(&mut self, node: usize, shard: ShardId) -> bool {
        self.admits_files(node, shard, u64::MAX)
    }

    /// Notes that an altered state is right again, in this start of its node.
    pub fn record_repaired(&mut self, node: usize, shard: ShardId, start: u64) {
        if let Some(damaged) = self.files.get_mut(&(node, shard)) {
            *damaged = start;
        }
    }

    /// Notes that a start has loaded a state that was altered before.
    pub fn record_diverged_again(&mut self, node: usize, shard: ShardId) {
        self.files.insert((node, shard), u64::MAX);
    }

    /// Whether the files of all replicas of a node may be damaged. If so, all of them count as damaged.
    pub fn admits_all_files(&mut self, node: usize, start: u64) -> bool {
        let here = |group: &Group| group.replicas.values().any(|other| *other == node);
        let shards: Vec<ShardId> =
            self.shards.iter().filter(|(_, group)| here(group)).map(|(shard, _)| *shard).collect();
        let before = self.files.clone();
        let admitted = shards.into_iter().all(|shard| self.admits_files(node, shard, start));
        if !admitted {
            self.files = before;
        }
        admitted
    }

    /// Notes that a start of the node has proven the replica's state.
    pub fn record_verified(&mut self, node: usize, shard: ShardId, start: u64) {
        if self.files.get(&(node, shard)).is_some_and(|damaged| *damaged < start) {
            self.files.remove(&(node, shard));
        }
    }

    /// Whether the node's log was ever damaged. If so, the node may refuse to start.
    #[must_use]
    pub fn has_corrupt_log(&self, node: usize) -> bool {
        self.logs.contains(&node)
    }

    /// Whether files of the replica may be damaged. If so, it may find no usable checkpoint.
    #[must_use]
    pub fn has_corrupt_files(&self, node: usize, shard: ShardId) -> bool {
        self.files.contains_key(&(node, shard))
    }

    /// The shard that a replica belongs to.
    #[must_use]
    pub fn shard_of(&self, replica: ReplicaId) -> Option<ShardId> {
        self.shards.iter().find(|(_, group)| group.replicas.contains_key(&replica)).map(|(shard, _)| *shard)
    }

    /// Whether all sets of the shard's voters to which this node belongs keep a majority.
    fn admits_corruption(&self, node: usize, shard: ShardId) -> bool {
        let sets = self.shards.get(&shard).map_or(&[][..], |group| &group.voters);
        !self.is_closed
            && sets.iter().filter(|voters| voters.contains(&node)).all(|voters| self.keeps_quorum(shard, voters))
    }

    fn keeps_quorum(&self, shard: ShardId, voters: &BTreeSet<usize>) -> bool {
        let is_whole = |node: &&usize| !self.logs.contains(*node) && !self.files.contains_key(&(**node, shard));
        2 * voters.iter().filter(is_whole).count() > voters.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulator::plan::Options;

    fn atlas(nodes: u64, replication: u64) -> Atlas {
        let plan = Plan::draw(1, Options { light: true, ..Options::default() });
        Atlas::new(&Plan { nodes, shards: 8, replication, ..plan })
    }

    #[test]
    fn a_minority_of_logs_may_be_damaged_and_again() {
        let mut atlas = atlas(3, 3);
        assert!(atlas.admits_log(1));
        assert!(atlas.admits_log(1));
        assert!(!atlas.admits_log(2));
        assert!(atlas.has_corrupt_log(1));
        assert!(!atlas.has_corrupt_log(2));
        assert!(!atlas.admits_files(0, ShardId(1), 1));
        assert!(atlas.admits_files(1, ShardId(1), 1));
    }

    #[test]
    fn a_diverged_state_is_not_verified_until_it_is_repaired() {
        let mut atlas = atlas(3, 3);
        assert!(atlas.admits_wrong_state(0, ShardId(1)));
        assert!(atlas.admits_files(0, ShardId(1), 3));
        atlas.record_verified(0, ShardId(1), 9);
        assert!(!atlas.admits_files(1, ShardId(1), 9));
        atlas.record_repaired(0, ShardId(1), 9);
        atlas.record_verified(0, ShardId(1), 10);
        assert!(atlas.admits_files(1, ShardId(1), 9));
    }

    #[test]
    fn each_shard_is_counted_by_itself() {
        let mut atlas = atlas(3, 3);
        assert!(atlas.admits_files(0, ShardId(1), 1));
        assert!(atlas.admits_files(1, ShardId(2), 1));
        assert!(!atlas.admits_files(1, ShardId(1), 1));
        assert!(!atlas.admits_log(2));
        assert!(!atlas.admits_all_files(2, 1));
        assert!(atlas.admits_files(2, ShardId(3), 1));
    }

    #[test]
    fn a_replica_verified_by_a_later_start_is_intact_again() {
        let mut atlas = atlas(3, 3);
        assert!(atlas.admits_files(0, ShardId(1), 4));
        atlas.record_verified(0, ShardId(1), 4);
        assert!(atlas.has_corrupt_files(0, ShardId(1)));
        assert!(!atlas.has_corrupt_files(0, ShardId(2)));
        assert!(!atlas.admits_files(1, ShardId(1), 9));
        assert!(!atlas.has_corrupt_files(1, ShardId(1)));
        atlas.record_verified(0, ShardId(1), 5);
        assert!(!atlas.has_corrupt_files(0, ShardId(1)));
        assert!(atlas.admits_files(1, ShardId(1), 9));
    }

    #[test]
    fn a_shard_on_its_way_keeps_a_majority_before_and_after() {
        let mut atlas = atlas(5, 3);
        let group = |voters: &[&[usize]]| {
            let voters: Vec<BTreeSet<usize>> = voters.iter().map(|set| set.iter().copied().collect()).collect();
            BTreeMap::from([(ShardId(1), Group { replicas: BTreeMap::new(), voters })])
        };

        atlas.update_groups(group(&[&[0, 1, 2], &[2, 3, 4]]), false);
        assert!(atlas.admits_log(0));
        assert!(atlas.admits_log(3));
        assert!(!atlas.admits_log(1));
        assert!(!atlas.admits_log(2));
        assert!(!atlas.admits_log(4));
        assert!(!atlas.admits_voters(ShardId(1), &[0, 3, 4].into()));
        assert!(atlas.admits_voters(ShardId(1), &[0, 1, 4].into()));

        // The group has moved to both damaged nodes all the same: neither may be damaged once more.
        atlas.update_groups(group(&[&[0, 3, 4]]), false);
        assert!(!atlas.admits_log(0));
        assert!(!atlas.admits_log(3));
        assert!(atlas.has_corrupt_log(0));

        atlas.update_groups(group(&[&[0, 1, 2]]), false);
        assert!(atlas.admits_log(0));
    }

    #[test]
    fn two_of_five_logs_may_be_damaged_where_no_shard_has_both() {
        let mut found = false;
        for other in 1..5 {
            let mut atlas = atlas(5, 3);
            assert!(atlas.admits_log(0));
            let sets = atlas.shards.values().flat_map(|group| &group.voters).filter(|voters| voters.len() == 3);
            let shares = sets.into_iter().any(|voters| voters.contains(&0) && voters.contains(&other));
            assert_eq!(atlas.admits_log(other), !shares);
            found |= shares;
        }
        assert!(found);
    }
}
