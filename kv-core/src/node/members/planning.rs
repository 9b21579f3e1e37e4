//! Collects the planner's input on the meta shard's leader, and proposes the changes that [`next_commands`] returns.
//!
//! Once per second, every node reports its free disk space and the sizes of the shards that it leads. These reports are
//! not replicated, since a new leader receives all of them within a second. It places no data on a node until that node
//! has reported its free space.
//!
//! Invariant: a shard is only split because of its size if it has been oversized for a minute, and only based on a size
//! measured for its current arc. A split can't be undone.

use std::collections::{BTreeMap, BTreeSet};

use super::{divisibility::Divisibility, meta, peers::Peers, repair::RepairHold, setting_sync::SettingSync};
use crate::{
    membership::{
        bootstrap::BootstrapRecord,
        planner::{DiskUsage, PlannerContext, PlannerInput, ShardSize, is_reordering_only, next_commands},
    },
    model::{
        cluster_settings::Setting,
        command::ClusterCommand,
        level::Level,
        shard_map::CheckedMap,
        types::{META_SHARD, MapVersion, NodeId, ShardId},
    },
    node::{environment::view::NodeView, replicas::Replicas},
    turn::{io::Output, message::PeerMessage},
};

/// The interval in ticks between a node's disk usage reports, and between planner runs.
const PLAN_TICKS: u64 = 20;

/// Sends this node's disk usage reports. On the meta shard's leader, it also collects all nodes' reports and runs the
/// planner, which decides on replica moves and shard splits.
#[derive(Debug, Default)]
pub(crate) struct PlannerDriver {
    ticks: u64,
    /// Number of nodes that the cluster was bootstrapped with.
    initial_members: usize,
    /// Tracks which of the oversized shards led by this node can usefully be split.
    pub(crate) divisibility: Divisibility,
    free_space: BTreeMap<NodeId, u64>,
    sizes: BTreeMap<ShardId, ShardSize>,
    /// The shards that exceed the split threshold, each with the tick at which it became oversized.
    oversized: BTreeMap<ShardId, u64>,
    /// The shard map version for which the planner last found no preferred leaders to change, or `None` if its last run
    /// changed some. The version also covers the cluster settings, since changing a setting produces a new map version.
    leaders_placed_in: Option<MapVersion>,
    /// The shards whose replicas an operator asked to move. The shard map may not reflect these requests yet.
    requested: BTreeSet<ShardId>,
}

/// The automatic repairs, splits and leader changes that are pending in the cluster, as seen by the meta shard's
/// leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannerStatus {
    /// The nodes that the meta shard's leader can't reach, each with its minutes of downtime in the last hour.
    pub silent: Vec<(NodeId, u32)>,
    /// The reason why unreachable nodes are currently not being replaced, if any.
    pub hold: Option<RepairHold>,
    /// The shard size in bytes above which a shard is split, or 0 to never split by size.
    pub split_bytes: u64,
    /// The shards that are larger than the split threshold, `split_bytes`.
    pub oversized: Vec<ShardId>,
    /// The minimum shard count. The planner splits shards until it is reached.
    pub shards_min: usize,
    /// Whether the cluster is configured to concentrate shard leaders on a few nodes, instead of spreading them across
    /// all nodes.
    pub gathers_leaders: bool,
    /// Whether the planner may still change some shards' preferred leaders.
    pub is_reordering: bool,
}

impl PlannerDriver {
    pub(crate) fn new(record: &BootstrapRecord) -> Self {
        Self { initial_members: record.members.len(), ..Self::default() }
    }

    /// Periodically reports this node's free disk space and shard sizes. On the meta shard's leader, also runs the
    /// planner.
    pub(crate) fn tick(
        &mut self,
        usable_free_bytes: u64,
        settings: &SettingSync,
        peers: &Peers,
        replicas: &mut Replicas,
        view: NodeView<'_>,
        outputs: &mut Vec<Output>,
    ) {
        self.ticks += 1;
        if !self.ticks.is_multiple_of(PLAN_TICKS) || view.level() < Level::MEMBERS {
            return;
        }

        let split_bytes = view.settings.split_bytes;
        self.divisibility.remove_outdated(replicas, split_bytes);
        let led = replicas.iter().filter(|replica| replica.leads() && replica.state().is_some());
        let sizes = led.map(|leader| (leader.shard(), self.divisibility.size_to_report(leader, split_bytes, outputs)));
        let usage = DiskUsage { usable_free_bytes, shards: sizes.collect() };
        if !meta::is_led_here(replicas) {
            // Discard the collected reports, which would be stale if this node later leads the meta shard again. Only
            // keep the measurements of its own shards.
            let divisibility = std::mem::take(&mut self.divisibility);
            *self = Self { initial_members: self.initial_members, divisibility, ..Self::default() };
            return meta::send_to_leader(&PeerMessage::DiskUsage(usage), replicas, view, outputs);
        }

        self.handle_usage_report(view.node, &usage, replicas, view.map);
        self.record_oversized(view);

        let map = view.map.map();
        let planner_input = &self.planner_input(settings, peers, replicas, view);
        let is_reachable = |node: NodeId| peers.is_connected(node);
        let commands =
            next_commands(&PlannerContext { map, replication: settings.replication(), is_reachable, planner_input });

        let reorders = |command: &ClusterCommand| match command {
            ClusterCommand::Plan { shard, nodes, .. } => {
                map.row(*shard).is_some_and(|row| is_reordering_only(row, nodes))
            }
            _ => false,
        };
        self.leaders_placed_in = (!commands.iter().any(reorders)).then_some(map.version);

        // A plan does not change its shard's epoch. The planner's plan could therefore be applied after an operator's,
        // and replace it even though the operator's request had already succeeded.
        if map_shows_all_requests(replicas, view) {
            self.requested.clear();
        }
        for command in commands {
            if !matches!(&command, ClusterCommand::Plan { shard, .. } if self.requested.contains(shard)) {
                meta::propose(command, replicas);
            }
        }
    }

    /// Records that an operator requested a new placement of a shard's replicas, so that the automatic planner doesn't
    /// override it. Must be called before `command` is proposed. Other kinds of command are ignored.
    pub(crate) fn record_request(&mut self, command: &ClusterCommand, map: &CheckedMap) {
        if let ClusterCommand::Plan { shard, .. } = command
            && map.row(*shard).is_some()
        {
            self.requested.insert(*shard);
        }
    }

    /// Records a node's disk usage report if this node leads the meta shard. Shard sizes are only accepted for shards
    /// that the sender has a replica of.
    pub(crate) fn handle_usage_report(
        &mut self,
        from: NodeId,
        usage: &DiskUsage,
        replicas: &Replicas,
        map: &CheckedMap,
    ) {
        if !meta::is_led_here(replicas) || map.node(from).is_none() {
            return;
        }
        self.free_space.insert(from, usage.usable_free_bytes);
        let held = usage.shards.iter().filter(|(shard, _)| map.replicas_of(*shard).any(|place| place.node == from));
        self.sizes.extend(held.copied());
    }

    fn record_oversized(&mut self, view: NodeView<'_>) {
        let limit = view.settings.split_bytes;
        let is_oversized = |(shard, size): &(&ShardId, &ShardSize)| {
            // A size measured before the last split includes both halves.
            let is_present = view.map.row(**shard).is_some_and(|row| row.arc == size.arc);
            limit > 0 && size.bytes > limit && is_present
        };

        // A shard that stays oversized keeps its original tick. If it shrinks in between, its timer restarts.
        let since = |(shard, _): (&ShardId, _)| (*shard, self.oversized.get(shard).copied().unwrap_or(self.ticks));
        self.oversized = self.sizes.iter().filter(is_oversized).map(since).collect();
    }

    fn planner_input(
        &self,
        settings: &SettingSync,
        peers: &Peers,
        replicas: &Replicas,
        view: NodeView<'_>,
    ) -> PlannerInput {
        debug_assert!(self.oversized.values().all(|since| *since <= self.ticks), "sizes are forgotten with the ticks");
        let is_sustained = |since: u64| self.ticks - since >= view.settings.silence_ticks;
        let downtimes = meta::downtimes(replicas);
        let dead =
            downtimes.iter().filter(|(_, silence)| settings.dead_minutes().is_some_and(|it| silence.is_dead(it)));
        PlannerInput {
            // Treat a node that hasn't reported yet as full, so that no data is placed on it.
            free_space: view.nodes().map(|node| (node, self.free_space.get(&node).copied().unwrap_or(0))).collect(),
            bytes: self.sizes.iter().map(|(shard, size)| (*shard, size.bytes)).collect(),
            oversized: self
                .oversized
                .iter()
                .filter(|(_, since)| is_sustained(**since))
                .map(|(shard, _)| *shard)
                .collect(),
            long_unreachable: dead.map(|(node, _)| *node).collect(),
            lowers_replicas: settings.of_cluster().get(Setting::Replication).is_some(),
            shards_min: self.shards_min(peers, view),
            shards_max: shards_max(view),
            gathers_leaders: settings.of_cluster().gathers_leaders(),
            leader_zone: settings.of_cluster().get(Setting::LeaderZone),
            operator_chosen_leaders: replicas.state(META_SHARD).map_or_default(|meta| meta.chosen_leaders().clone()),
        }
    }

    /// Returns the minimum shard count for the current number of nodes. It is 0 unless the cluster has grown since
    /// bootstrap, because the operator chose the shard count for the initial nodes. Only reachable nodes are counted,
    /// so replacing an unreachable node adds no shards.
    fn shards_min(&self, peers: &Peers, view: NodeView<'_>) -> usize {
        let serves = |node: &NodeId| view.members().standing(*node).takes_replicas() && peers.is_connected(*node);
        let nodes = view.nodes().filter(serves).count();
        let wanted = nodes.saturating_mul(view.settings.shards_per_node).min(shards_max(view));
        if nodes > self.initial_members { wanted } else { 0 }
    }

    /// Returns the status of automatic repairs, splits and leader placement. Returns `None` if this node doesn't lead
    /// the meta shard, or if the cluster's feature level doesn't allow membership changes yet.
    pub(crate) fn status(
        &self,
        hold: Option<RepairHold>,
        settings: &SettingSync,
        peers: &Peers,
        replicas: &Replicas,
        view: NodeView<'_>,
    ) -> Option<PlannerStatus> {
        if !meta::is_led_here(replicas) || view.level() < Level::MEMBERS {
            return None;
        }
        let downtimes = meta::downtimes(replicas);
        let unreachable = view.nodes().filter(|node| !peers.is_connected(*node));
        Some(PlannerStatus {
            silent: unreachable
                .map(|node| (node, downtimes.get(&node).map_or(0, |silence| silence.minutes())))
                .collect(),
            hold,
            split_bytes: view.settings.split_bytes,
            oversized: self.oversized.keys().copied().collect(),
            shards_min: self.shards_min(peers, view),
            gathers_leaders: settings.of_cluster().gathers_leaders(),
            is_reordering: view.level() >= Level::LEADER_PLACEMENT
                && self.leaders_placed_in != Some(view.map.map().version),
        })
    }
}

/// Checks whether the shard map reflects every requested cluster change: the meta shard has no pending client commands,
/// and the map is up to date with the meta shard's state.
fn map_shows_all_requests(replicas: &Replicas, view: NodeView<'_>) -> bool {
    let is_map_current = replicas.state(META_SHARD).is_some_and(|meta| meta.revision().0 <= view.map.map().version.0);
    is_map_current && replicas.get(META_SHARD).is_some_and(|meta| !meta.has_pending_commands())
}

fn shards_max(view: NodeView<'_>) -> usize {
    view.settings.shards_max.min(view.level().shards_max())
}
