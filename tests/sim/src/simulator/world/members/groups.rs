//! Computes the current Raft groups for the fault atlas, which keeps a quorum of each voter set intact.
//!
//! The voter sets include those of the newest configuration, and those of older configurations that some voter still
//! uses, since it could not win an election without them. They also include the voters of each planned move that a
//! leader may still execute, and of each operator request that may still become a planned move.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    configuration::Configuration,
    types::{ReplicaId, ShardId},
};

use super::World;
use crate::simulator::world::faults::atlas::{Atlas, Group};

impl World {
    /// Returns the tracker that decides which replicas may be corrupted, after updating it with the current Raft group
    /// memberships.
    pub(crate) fn atlas(&mut self) -> &mut Atlas {
        // A cluster also plans moves automatically when a node has been unresponsive for a long time.
        if self.plan.members.has_changes() || !self.membership.plans.is_empty() {
            let groups = self.shards().into_iter().filter_map(|shard| Some((shard, self.group(shard)?))).collect();
            // During a split, all replicas of the parent shard may be needed until a quorum of the new replicas exists.
            self.injector.atlas.update_groups(groups, !self.membership.map.members.splits.is_empty());
        }
        &mut self.injector.atlas
    }

    fn group(&self, shard: ShardId) -> Option<Group> {
        let newest = self.observer.groups.newest(shard)?;
        let mut group = Group::default();
        add(&mut group, newest);
        for (replica, node) in newest.places().map(|place| (place.replica, place.node.0 as usize - 1)) {
            let index = self.observer.committed(node, shard, replica);
            if let Some((_, known)) = self.observer.groups.since(shard, index).first() {
                add(&mut group, known);
            }
        }
        let plans = self.membership.plans.get(&shard).into_iter().flatten().filter(|plan| plan.number >= newest.plan);
        for plan in plans {
            let places = plan.replicas.iter().map(|place| (place.replica, place.node.0 as usize - 1));
            let replicas: BTreeMap<ReplicaId, usize> = places.collect();
            add_voters(&mut group, replicas.values().copied().collect());
            group.replicas.extend(replicas);
        }
        let requested = self.membership.operations.values().filter_map(super::AdminOperation::voters);
        requested.filter(|(of, _)| *of == shard).for_each(|(_, voters)| add_voters(&mut group, voters));
        Some(group)
    }
}

fn add(group: &mut Group, configuration: &Configuration) {
    group.replicas.extend(configuration.places().map(|place| (place.replica, place.node.0 as usize - 1)));
    for half in [&configuration.voters, &configuration.voters_outgoing] {
        let nodes = half.iter().filter_map(|voter| configuration.nodes.get(voter)).map(|node| node.0 as usize - 1);
        add_voters(group, nodes.collect());
    }
}

fn add_voters(group: &mut Group, voters: BTreeSet<usize>) {
    if !voters.is_empty() && !group.voters.contains(&voters) {
        group.voters.push(voters);
    }
}
