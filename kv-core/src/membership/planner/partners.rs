//! Keeps the *partners* of each node few: the nodes with which it shares a shard. A turn sends one message to each partner,
//! so fewer of them mean larger batches.
//!
//! Among equal moves the planner takes the one that adds the fewest pairs of partners. But several
//! hosts can fill their members at once, and each chooses before it sees the choices of the others. So the members of a host
//! divide the ring into *slices*, and each prefers the shards of its own. The second members of all hosts then meet
//! only each other.
//!
//! No replica moves only to lower the number of partners.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use crate::model::{
    shard_map::{ShardMap, ShardRow},
    types::{META_SHARD, NodeId},
};

pub(super) struct Partners<'a> {
    map: &'a ShardMap,
    /// The members of each host that take replicas, in the order of their ports: a replacement keeps the slice.
    members: BTreeMap<NodeId, Vec<NodeId>>,
    /// With all plans carried out, in both directions. A cluster at rest never needs them.
    pairs: OnceCell<BTreeSet<(NodeId, NodeId)>>,
}

impl<'a> Partners<'a> {
    pub(super) fn new(map: &'a ShardMap, active: &[NodeId]) -> Self {
        let mut members = BTreeMap::<_, Vec<_>>::new();
        active.iter().for_each(|node| members.entry(map.members.hosts.of(*node)).or_default().push(*node));
        for (host, members) in &mut members {
            members.sort_by_key(|node| (node != host, map.node(*node).map(|known| &known.peer_address)));
        }
        Self { map, members, pairs: OnceCell::new() }
    }

    /// The members that take replicas on the host of a node.
    pub(super) fn on_host_of(&self, node: NodeId) -> &[NodeId] {
        self.members.get(&self.map.members.hosts.of(node)).map_or(&[], Vec::as_slice)
    }

    /// Whether the middle of a shard's arc is in the slice of a node. The meta shard is in the first.
    pub(super) fn is_in_slice(&self, row: &ShardRow, node: NodeId) -> bool {
        let members = self.on_host_of(node);
        let middle = row.arc.map_or(0, |arc| arc.first.0.midpoint(arc.last.0));
        members.get(((u128::from(middle) * members.len() as u128) >> 64) as usize) == Some(&node)
    }

    /// How many of the others would be new partners of a node.
    pub(super) fn count_new_partners(&self, node: NodeId, others: &[NodeId]) -> usize {
        let pairs = self.pairs.get_or_init(|| {
            let mut pairs = BTreeSet::new();
            for row in self.map.shards.iter().filter(|row| row.shard != META_SHARD) {
                let places = self.map.members.plans.get(&row.shard).map_or(&row.replicas, |plan| &plan.replicas);
                pairs.extend(pairs_of(places.iter().map(|place| place.node)));
            }
            pairs
        });
        others.iter().filter(|other| **other != node && !pairs.contains(&(node, **other))).count()
    }

    /// Notes the nodes of a new plan.
    pub(super) fn record_plan(&mut self, row: &ShardRow, nodes: &[NodeId]) {
        if let Some(pairs) = self.pairs.get_mut().filter(|_| row.shard != META_SHARD) {
            pairs.extend(pairs_of(nodes.iter().copied()));
        }
    }
}

fn pairs_of(nodes: impl Iterator<Item = NodeId> + Clone) -> impl Iterator<Item = (NodeId, NodeId)> {
    nodes.clone().flat_map(move |one| nodes.clone().filter(move |other| *other != one).map(move |other| (one, other)))
}
