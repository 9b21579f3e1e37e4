//! The fault atlas, which decides which disks may be corrupted. Any corruption is allowed as long as every shard keeps
//! a quorum of intact replicas.
//!
//! A replica is intact if neither its node's WAL nor its own files are corrupt. A node's WAL counts as permanently
//! corrupt after its first corruption, and may then be corrupted repeatedly. A replica's files count as corrupt until a
//! later start verifies its state, from other files or from a peer. If the corruption destroyed the record that a
//! checkpoint was confirmed, that start must also find a confirmed checkpoint. Corruption counts even if it turns out
//! to be harmless.
//!
//! A shard whose replicas are moving needs a quorum in several voter sets: those of its current configurations and
//! those of its planned moves ([`crate::simulator::world::members::groups`] tracks these sets). Corruption that was
//! allowed once is allowed again only if all those quorums still hold.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::{ReplicaId, ShardId};

use crate::simulator::{plan::Plan, world::cluster::machine::bootstrap_record};

/// Tracks a cluster's replicas and the corruption injected into their disks, so that fault injection always leaves each
/// shard a quorum of intact replicas.
#[derive(Clone, Debug)]
pub struct Atlas {
    shards: BTreeMap<ShardId, Group>,
    /// The nodes whose WALs were corrupted.
    logs: BTreeSet<usize>,
    /// The replicas whose files were corrupted, keyed by node and shard. Each value is the sequence number of the
    /// node's process at the time, whether running or about to start. Only a later process can verify the files.
    files: BTreeMap<(usize, ShardId), u64>,
    /// The replicas that had corrupt files when they were removed. A crash before the tombstone is synced brings such a
    /// replica back.
    removed: BTreeSet<ReplicaId>,
    /// Whether injecting new corruption is temporarily disallowed, as it is during a shard split.
    is_closed: bool,
}

/// The membership of a shard's Raft group, as needed to decide which faults preserve its quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The node index of each of the shard's replicas.
    pub replicas: BTreeMap<ReplicaId, usize>,
    /// The shard's voter sets, as node indexes. Each set must keep a quorum of intact replicas.
    pub voters: Vec<BTreeSet<usize>>,
}

impl Atlas {
    /// Creates a corruption tracker for the cluster in `plan`, with all replicas intact.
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

    /// Replaces the tracked Raft group memberships with `groups`. If `is_closed` is true, no new corruption may be
    /// injected until the next update.
    pub fn update_groups(&mut self, groups: BTreeMap<ShardId, Group>, is_closed: bool) {
        self.shards = groups;
        self.is_closed = is_closed;
    }

    /// Checks whether `nodes` may become the voters of `shard`. This requires that a quorum of those nodes has no
    /// injected corruption in its WAL or in the shard's files.
    #[must_use]
    pub fn admits_voters(&self, shard: ShardId, nodes: &BTreeSet<usize>) -> bool {
        self.keeps_quorum(shard, nodes)
    }

    /// Removes a deleted replica from the set of replicas with corrupt files. If it was in that set, its id is
    /// remembered for `was_removed_corrupt`.
    pub fn forget_files(&mut self, node: usize, shard: ShardId, replica: ReplicaId) {
        self.removed.extend(self.files.remove(&(node, shard)).map(|_| replica));
    }

    /// Checks whether a replica had corrupt files when it was removed.
    #[must_use]
    pub fn was_removed_corrupt(&self, replica: ReplicaId) -> bool {
        self.removed.contains(&replica)
    }

    /// Checks whether the simulator can corrupt the node's WAL and still leave every shard a quorum of intact replicas.
    /// If so, records the WAL as permanently corrupt.
    pub fn admits_log(&mut self, node: usize) -> bool {
        let added = self.logs.insert(node);
        let admitted = self.shards.keys().all(|shard| self.admits_corruption(node, *shard));
        if !admitted && added {
            self.logs.remove(&node);
        }
        admitted
    }

    /// Checks whether the simulator can corrupt a replica's files and still leave the shard a quorum of intact
    /// replicas. If so, records the files as corrupt until a later process on that node verifies the replica's state.
    /// `start` is the sequence number of the node's current process.
    pub fn admits_files(&mut self, node: usize, shard: ShardId, start: u64) -> bool {
        let before = self.files.get(&(node, shard)).copied();
        self.files.insert((node, shard), before.map_or(start, |before| before.max(start)));
        let admitted = self.admits_corruption(node, shard);
        if !admitted && before.is_none() {
            self.files.remove(&(node, shard));
        }
        admitted
    }

    /// Checks whether the simulator can corrupt a replica's state and still leave the shard a quorum of intact
    /// replicas. If so, marks the replica as corrupt.
    ///
    /// A restart alone doesn't detect this kind of corruption. The mark therefore stays until the state is known to be
    /// correct again, and has then been verified after a restart.
    pub fn admits_wrong_state(&mut self, node: usize, shard: ShardId) -> bool {
        self.admits_files(node, shard, u64::MAX)
    }

    /// Records that a replica's deliberately corrupted state is correct again. `start` is the sequence number of the
    /// node's current process.
    pub fn record_repaired(&mut self, node: usize, shard: ShardId, start: u64) {
        if let Some(damaged) = self.files.get_mut(&(node, shard)) {
            *damaged = start;
        }
    }

    /// Marks a replica as corrupt again, because it restarted and loaded a checkpoint of its earlier, corrupted state.
    pub fn record_diverged_again(&mut self, node: usize, shard: ShardId) {
        self.files.insert((node, shard), u64::MAX);
    }

    /// Checks whether the simulator can corrupt the files of all replicas on a node and still leave every shard a
    /// quorum of intact replicas. If so, records all those files as corrupt.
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

    /// Records that the node verified its replica of `shard`, in the process with sequence number `start`. This clears
    /// any corruption that was injected before that process started.
    pub fn record_verified(&mut self, node: usize, shard: ShardId, start: u64) {
        if self.files.get(&(node, shard)).is_some_and(|damaged| *damaged < start) {
            self.files.remove(&(node, shard));
        }
    }

    /// Checks whether the node's WAL was ever corrupted, in which case the node may refuse to start.
    #[must_use]
    pub fn has_corrupt_log(&self, node: usize) -> bool {
        self.logs.contains(&node)
    }

    /// Checks whether the replica's files may be corrupt, in which case it may find no usable checkpoint.
    #[must_use]
    pub fn has_corrupt_files(&self, node: usize, shard: ShardId) -> bool {
        self.files.contains_key(&(node, shard))
    }

    /// Returns the shard that a replica belongs to, or `None` if the replica is unknown.
    #[must_use]
    pub fn shard_of(&self, replica: ReplicaId) -> Option<ShardId> {
        self.shards.iter().find(|(_, group)| group.replicas.contains_key(&replica)).map(|(shard, _)| *shard)
    }

    /// Checks whether the corruption recorded for the replica of `shard` on `node` is allowed. Corruption must not be
    /// suspended, and each of the shard's voter sets that includes `node` must still have a quorum of intact replicas.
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
    fn a_minority_of_wals_may_be_corrupted_repeatedly() {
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
    fn each_shard_is_counted_separately() {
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
    fn a_moving_shard_keeps_a_quorum_of_its_old_and_new_voters() {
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

        // The group moved onto both corrupt nodes anyway, so neither may be corrupted again.
        atlas.update_groups(group(&[&[0, 3, 4]]), false);
        assert!(!atlas.admits_log(0));
        assert!(!atlas.admits_log(3));
        assert!(atlas.has_corrupt_log(0));

        atlas.update_groups(group(&[&[0, 1, 2]]), false);
        assert!(atlas.admits_log(0));
    }

    #[test]
    fn two_of_five_wals_may_be_corrupted_if_no_shard_uses_both() {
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
