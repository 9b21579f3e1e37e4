//! Minimizes the number of each node's *partners*, the nodes with which it shares a shard. Each event loop turn sends
//! one message per partner, so fewer partners mean larger batches.
//!
//! Among otherwise equal moves, the planner picks the one that adds the fewest partner pairs. That is not enough when
//! several hosts fill their members concurrently, because each choice is made before the others are visible. So the
//! members of a host divide the hash ring into *slices*, and each member prefers the shards in its own slice. The
//! second members of all hosts, for example, then only share shards with each other.
//!
//! A replica is never moved just to reduce the number of partners.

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
    /// For each server process, the nodes in it that accept replicas. Each of these nodes is assigned an equal part of
    /// the hash ring, in list order. The list is sorted by port, so that a replacement node inherits its predecessor's
    /// part.
    members: BTreeMap<NodeId, Vec<NodeId>>,
    /// All pairs of nodes that will share a shard once the pending placement plans are carried out. Each pair is stored
    /// in both orders. Computed lazily, since a cluster in a steady state never needs it.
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

    /// Returns the nodes that run in the same server process (host) as `node` and accept replicas.
    pub(super) fn on_host_of(&self, node: NodeId) -> &[NodeId] {
        self.members.get(&self.map.members.hosts.of(node)).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a shard lies in the slice of the hash ring that is assigned to `node`.
    ///
    /// The nodes in one server process divide the ring into equal slices, and each is the preferred location for the
    /// shards in its slice. A shard belongs to the slice that contains the midpoint of its hash range. The meta shard
    /// belongs to the first slice.
    pub(super) fn is_in_slice(&self, row: &ShardRow, node: NodeId) -> bool {
        let members = self.on_host_of(node);
        let middle = row.arc.map_or(0, |arc| arc.first.0.midpoint(arc.last.0));
        members.get(((u128::from(middle) * members.len() as u128) >> 64) as usize) == Some(&node)
    }

    /// Returns how many of `others` don't share a shard with `node` yet.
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

    /// Records that `nodes` will share a shard, because the planner just assigned the shard to them.
    pub(super) fn record_plan(&mut self, row: &ShardRow, nodes: &[NodeId]) {
        if let Some(pairs) = self.pairs.get_mut().filter(|_| row.shard != META_SHARD) {
            pairs.extend(pairs_of(nodes.iter().copied()));
        }
    }
}

fn pairs_of(nodes: impl Iterator<Item = NodeId> + Clone) -> impl Iterator<Item = (NodeId, NodeId)> {
    nodes.clone().flat_map(move |one| nodes.clone().filter(move |other| *other != one).map(move |other| (one, other)))
}
