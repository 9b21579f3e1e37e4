//! Gathers the facts for the [planner](crate::membership::planner) at the leader of the meta shard, and proposes its orders.
//!
//! Each second every node tells how much room it has, and the sizes of the shards that it leads. No log has these facts: a
//! new leader has heard them all a second later. Until then it plans no data on a node that has not told its room.
//!
//! Invariant: a shard is split for its size only if it has been too large for a minute, and only by a size that was
//! measured for its present arc. A split can't be undone.

use std::collections::BTreeMap;

use super::{Node, repair::RepairHold};
use crate::{
    membership::{
        placement::Tolerance,
        planner::{DiskUsage, PlannerInput, ShardSize, Situation, next_orders},
    },
    model::{
        level::Level,
        types::{NodeId, ShardId},
    },
    storage::disk::StateStore,
    turn::{io::Output, message::PeerMessage},
};

/// Ticks between two reports of a node, and between two looks of the planner.
const PLAN_TICKS: u64 = 20;

/// Bytes on a disk for a byte of data: checkpoint files, the key index, and a merge of the files.
const DISK_BYTES_PER_BYTE: u64 = 4;

/// The reports of the nodes, at the leader of the meta shard.
#[derive(Debug, Default)]
pub(super) struct PlanKeeper {
    ticks: u64,
    /// The number of nodes at the founding.
    founders: usize,
    room: BTreeMap<NodeId, u64>,
    sizes: BTreeMap<ShardId, ShardSize>,
    /// Shards that are too large, with the tick since which they are.
    oversized: BTreeMap<ShardId, u64>,
}

impl PlanKeeper {
    pub(super) fn new(founders: usize) -> Self {
        Self { founders, ..Self::default() }
    }
}

/// The changes that the cluster is about to make by itself, as the leader of the meta shard sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The nodes that the leader does not hear, with their silent minutes within the last hour.
    pub silent: Vec<(NodeId, u32)>,
    /// The reason why no silent node is replaced for now.
    pub hold: Option<RepairHold>,
    /// The size beyond which a shard is split; 0 for never.
    pub split_bytes: u64,
    /// The shards that are larger.
    pub oversized: Vec<ShardId>,
    /// Shards are split until there are so many.
    pub shards_min: usize,
}

impl<S: StateStore> Node<S> {
    /// Each tick.
    pub(super) fn tick_planning(&mut self, outputs: &mut Vec<Output>) {
        self.planning.ticks += 1;
        if !self.planning.ticks.is_multiple_of(PLAN_TICKS) || self.keeper.map().members.level < Level::MEMBERS {
            return;
        }
        let led = self.replicas.values().filter(|replica| replica.leads() && replica.state().is_some());
        let shards = led.map(|replica| (replica.shard(), replica.size())).collect();
        let usage = DiskUsage { room_bytes: self.room_bytes(), shards };
        if !self.leads_cluster() {
            self.planning = PlanKeeper::new(self.planning.founders);
            let send = |to| Output::Send { to, message: PeerMessage::DiskUsage(usage.clone()) };
            return outputs.extend(self.cluster_leaders().into_iter().map(send));
        }
        self.usage_told(self.id, &usage);
        self.note_oversized();
        let (map, planner_input) = (self.keeper.map(), &self.planner_input());
        let is_reached = |node: NodeId| self.hears(node);
        for order in next_orders(&Situation { map, replication: self.replication, is_reached, planner_input }) {
            self.change_cluster(order);
        }
    }

    /// Bytes of data for which the disk has room above its reserve.
    pub(super) fn room_bytes(&self) -> u64 {
        if self.disk_full {
            return 0;
        }
        self.disk_free_bytes.saturating_sub(self.settings.disk_reserve_bytes) / DISK_BYTES_PER_BYTE
    }

    /// Takes the report of a node. It counts only for shards of which the node has a replica.
    pub(super) fn usage_told(&mut self, from: NodeId, usage: &DiskUsage) {
        let map = self.keeper.checked();
        if !self.leads_cluster() || map.node(from).is_none() {
            return;
        }
        self.planning.room.insert(from, usage.room_bytes);
        let held = usage.shards.iter().filter(|(shard, _)| map.replicas_of(*shard).any(|place| place.node == from));
        self.planning.sizes.extend(held.copied());
    }

    fn note_oversized(&mut self) {
        let (map, limit) = (self.keeper.checked(), self.settings.split_bytes);
        let PlanKeeper { ticks, sizes, oversized, .. } = &mut self.planning;
        let is_oversized = |(shard, size): &(&ShardId, &ShardSize)| {
            let is_present = map.row(**shard).is_some_and(|row| row.arc == size.arc) || mutant!("GB14");
            limit > 0 && size.bytes > limit && is_present
        };
        let since = |(shard, _): (&ShardId, _)| (*shard, oversized.get(shard).copied().unwrap_or(*ticks));
        *oversized = sizes.iter().filter(is_oversized).map(since).collect();
    }

    fn planner_input(&self) -> PlannerInput {
        let PlanKeeper { ticks, room, sizes, oversized, .. } = &self.planning;
        let nodes = self.keeper.map().nodes.iter().map(|node| node.node);
        let has_lasted = |since: u64| ticks - since >= self.settings.silence_ticks || mutant!("GB14");
        PlannerInput {
            room: nodes.map(|node| (node, room.get(&node).copied().unwrap_or(0))).collect(),
            bytes: sizes.iter().map(|(shard, size)| (*shard, size.bytes)).collect(),
            oversized: oversized.iter().filter(|(_, since)| has_lasted(**since)).map(|(shard, _)| *shard).collect(),
            long_silent: self
                .silences()
                .iter()
                .filter(|(_, silence)| silence.is_dead())
                .map(|(node, _)| *node)
                .collect(),
            shards_min: self.shards_min(),
            shards_max: self.settings.shards_max,
        }
    }

    /// The number of shards that the nodes ask for. A person has chosen the number for the nodes of the founding, and a
    /// node that replaces a silent one adds nothing.
    fn shards_min(&self) -> usize {
        let map = self.keeper.map();
        let serves = |node: &NodeId| map.members.standing(*node).takes_replicas() && self.hears(*node);
        let nodes = map.nodes.iter().map(|node| node.node).filter(serves).count();
        let wanted = nodes.saturating_mul(self.settings.shards_per_node).min(self.settings.shards_max);
        if nodes > self.planning.founders { wanted } else { 0 }
    }

    /// The failures that the cluster can bear, with the nodes that this one hears.
    #[must_use]
    pub fn tolerance(&self) -> Tolerance {
        Tolerance::new(self.keeper.map(), self.replication, |_, node| self.hears(node))
    }

    /// The changes that the cluster is about to make by itself; `None` unless this node leads a cluster that can change.
    #[must_use]
    pub fn outlook(&self) -> Option<Outlook> {
        let map = self.keeper.map();
        if !self.leads_cluster() || map.members.level < Level::MEMBERS {
            return None;
        }
        let silences = self.silences();
        let unheard = map.nodes.iter().map(|node| node.node).filter(|node| !self.hears(*node));
        Some(Outlook {
            silent: unheard.map(|node| (node, silences.get(&node).map_or(0, |silence| silence.minutes()))).collect(),
            hold: self.repair.hold,
            split_bytes: self.settings.split_bytes,
            oversized: self.planning.oversized.keys().copied().collect(),
            shards_min: self.shards_min(),
        })
    }
}
