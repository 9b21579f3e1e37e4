//! The groups of shards as they are now, for the atlas: a majority of each set of voters must stay whole.
//!
//! These sets are the voters of the newest configuration, and those of older ones that some voter still goes by, since it
//! could not win an election without them. They are also the voters of each plan that a leader may still carry out, and of
//! each operation that may still become a plan.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    configuration::Configuration,
    types::{ReplicaId, ShardId},
};

use super::World;
use crate::simulator::world::faults::atlas::{Atlas, Group};

impl World {
    /// The atlas, with the groups as they are now.
    pub(crate) fn atlas(&mut self) -> &mut Atlas {
        // A cluster also makes plans by itself, when a node has been silent for long.
        if self.plan.members.change() || !self.membership.plans.is_empty() {
            let groups = self.shards().into_iter().filter_map(|shard| Some((shard, self.group(shard)?))).collect();
            // Until a majority of the new replicas exists, all replicas of the old shard may be needed.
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
