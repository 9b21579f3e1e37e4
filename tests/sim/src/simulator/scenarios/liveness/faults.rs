//! The permanent faults of a liveness run, and the shards that must stay available despite them.
//!
//! A shard *has a quorum* if a majority of its voters are on healthy nodes that can all reach each other. Raft can
//! often make progress with less, but not always: see [`crate::simulator::scenarios::every_network`].

use std::collections::BTreeMap;

use fastrand::Rng;
use kv_core::types::ShardId;

use crate::simulator::{scenarios::changes::stage::NEVER_MICROS, world::World};

/// The way in which a node fails permanently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeFault {
    PoweredOff,
    /// The node is partitioned from all nodes and clients.
    Isolated,
    /// The node is partitioned from its peers, but clients still reach it.
    IsolatedFromPeers,
    /// The node sends to its peers, but receives nothing from them.
    CannotReceive,
    /// The node receives from its peers, but its own messages are lost.
    CannotSend,
    /// The node's threads are paused, while its connections stay open.
    Frozen,
    /// No write to the node's disk completes.
    DiskHung,
}

const NODE_FAULTS: [NodeFault; 9] = [
    NodeFault::PoweredOff,
    NodeFault::PoweredOff,
    NodeFault::PoweredOff,
    NodeFault::Isolated,
    NodeFault::IsolatedFromPeers,
    NodeFault::CannotReceive,
    NodeFault::CannotSend,
    NodeFault::Frozen,
    NodeFault::DiskHung,
];

/// The nodes and links that stay faulty while a run checks liveness. The default has no faults.
#[derive(Debug, Default)]
pub(super) struct PermanentFaults {
    nodes: BTreeMap<usize, NodeFault>,
    /// Directed links between healthy nodes that lose all messages.
    links: Vec<(usize, usize)>,
}

impl PermanentFaults {
    /// Chooses random faults that leave at least one data shard its quorum. Most runs prefer faults that also take
    /// another shard's quorum, and one in six has no faults.
    pub(super) fn draw(world: &World, rng: &mut Rng) -> Self {
        const ATTEMPTS: usize = 8;

        let mut chosen = Self::default();
        if rng.u32(..6) == 0 {
            return chosen;
        }
        let wants_lost_quorum = rng.u32(..4) > 0;
        for _ in 0..ATTEMPTS {
            let faults = Self::draw_any(world, rng);
            if world.data_shards().into_iter().any(|shard| faults.has_quorum(world, shard)) {
                chosen = faults;
                if !wants_lost_quorum || world.shards().into_iter().any(|shard| !chosen.has_quorum(world, shard)) {
                    break;
                }
            }
        }
        chosen
    }

    fn draw_any(world: &World, rng: &mut Rng) -> Self {
        let node_count = world.machines.len();
        let mut nodes: Vec<_> = (0..node_count).collect();
        rng.shuffle(&mut nodes);
        let (faulty, healthy) = nodes.split_at(rng.usize(..=node_count.saturating_sub(2)));

        let mut links = Vec::new();
        if let [one, other, ..] = *healthy
            && world.plan.liveness.cuts_links
            && (faulty.is_empty() || rng.u32(..4) == 0)
        {
            links.push((one, other));
            links.extend(rng.bool().then_some((other, one)));
        }
        let nodes = faulty.iter().map(|node| (*node, NODE_FAULTS[rng.usize(..NODE_FAULTS.len())])).collect();
        Self { nodes, links }
    }

    pub(super) fn inject(&self, world: &mut World) {
        for (&node, fault) in &self.nodes {
            world.announce(Some(node), &format!("fails permanently: {fault:?}"));
            let mut links = world.peer_links_of(node);
            match fault {
                NodeFault::PoweredOff => {
                    world.stop(node, true, "crashed");
                    // Cancel any start that is already scheduled.
                    world.machines[node].start += 1;
                    continue;
                }
                NodeFault::Frozen => {
                    world.machines[node].paused_until = NEVER_MICROS;
                    continue;
                }
                NodeFault::DiskHung => {
                    world.machines[node].stalled_until = NEVER_MICROS;
                    continue;
                }
                NodeFault::Isolated => links = world.links_of(node),
                NodeFault::IsolatedFromPeers => {}
                NodeFault::CannotReceive => links.retain(|(_, to)| *to == node),
                NodeFault::CannotSend => links.retain(|(from, _)| *from == node),
            }
            world.network.cut_all(&links);
        }

        for (from, to) in &self.links {
            world.announce(Some(*from), &format!("permanently loses its link to n{}", to + 1));
            world.network.cut(*from, *to);
        }
        let mut lost = world.shards();
        lost.retain(|shard| !self.has_quorum(world, *shard));
        world.announce(None, &format!("the shards {lost:?} have no quorum"));
        world.counts.quorums_lost += lost.len() as u64;
    }

    /// Ends the faults. Nodes that are frozen or whose disk hangs are rebooted, and partitioned ones keep running.
    pub(super) fn heal(self, world: &mut World) {
        for (node, fault) in self.nodes {
            if matches!(fault, NodeFault::Frozen | NodeFault::DiskHung) {
                world.stop(node, true, "is rebooted");
            }
        }
        world.begin_quiet_phase();
    }

    pub(super) fn of_node(&self, node: usize) -> Option<NodeFault> {
        self.nodes.get(&node).copied()
    }

    pub(super) fn healthy_nodes(&self, world: &World) -> Vec<usize> {
        (0..world.machines.len()).filter(|node| self.of_node(*node).is_none()).collect()
    }

    /// Returns whether a majority of the shard's voters are healthy and can all reach each other.
    pub(super) fn has_quorum(&self, world: &World, shard: ShardId) -> bool {
        let voters = voters(world, shard);
        let healthy: Vec<_> = voters.iter().copied().filter(|node| self.of_node(*node).is_none()).collect();
        // All cut links join the same two nodes, so leaving out one of them is enough.
        let has_cut = self.links.iter().any(|(from, to)| healthy.contains(from) && healthy.contains(to));
        healthy.len() - usize::from(has_cut) > voters.len() / 2
    }

    /// Returns whether the healthy `node` can reach the shard's leader, whichever healthy voter that is.
    pub(super) fn reaches_leader(&self, world: &World, node: usize, shard: ShardId) -> bool {
        let voters = voters(world, shard);
        let is_cut = |other: &usize| self.links.contains(&(node, *other)) || self.links.contains(&(*other, node));
        self.has_quorum(world, shard) && !voters.iter().any(is_cut)
    }
}

/// Returns the indexes of the nodes that hold the shard's replicas, all of which vote in a liveness run.
fn voters(world: &World, shard: ShardId) -> Vec<usize> {
    let row = world.membership.map.row(shard).expect("the shards of a liveness run never change");
    row.nodes().into_iter().map(|node| node.0 as usize - 1).collect()
}
