//! Gathers the facts for the planner at the leader of the meta shard, and proposes the changes that [`next_commands`]
//! finds.
//!
//! Each second every node tells how much room it has, and the sizes of the shards that it leads. No log has these
//! facts: a new leader has heard them all a second later. Until then it plans no data on a node that has not told its
//! room.
//!
//! Invariant: a shard is split for its size only if it has been too large for a minute, and only by a size that was
//! measured for its present arc. A split can't be undone.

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

/// Ticks between two reports of a node, and between two runs of the planner.
const PLAN_TICKS: u64 = 20;

/// The reports of the nodes, at the leader of the meta shard.
#[derive(Debug, Default)]
pub(crate) struct PlannerDriver {
    ticks: u64,
    /// The number of nodes at the founding.
    initial_members: usize,
    /// Of the shards that this node leads itself.
    pub(crate) divisibility: Divisibility,
    free_space: BTreeMap<NodeId, u64>,
    sizes: BTreeMap<ShardId, ShardSize>,
    /// Shards that are too large, with the tick since which they are.
    oversized: BTreeMap<ShardId, u64>,
    /// The map of the last run, if that changed no preferred leader. A change of a setting gives a new map too.
    leaders_placed_in: Option<MapVersion>,
    /// Shards for which an operator has requested a plan that the map may not show yet.
    requested: BTreeSet<ShardId>,
}

/// The changes that the cluster is about to make by itself, as the leader of the meta shard sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlannerStatus {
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
    /// Whether the leaders are gathered on few nodes.
    pub gathers_leaders: bool,
    /// Whether preferred leaders may still change.
    pub is_reordering: bool,
}

impl PlannerDriver {
    pub(crate) fn new(record: &BootstrapRecord) -> Self {
        Self { initial_members: record.members.len(), ..Self::default() }
    }

    /// Reports this node's room and shards when that is due. At the leader of the meta shard, also runs the planner.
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
        self.divisibility.forget_outdated(replicas, split_bytes);
        let led = replicas.iter().filter(|replica| replica.leads() && replica.state().is_some());
        let sizes = led.map(|leader| (leader.shard(), self.divisibility.size_to_report(leader, split_bytes, outputs)));
        let usage = DiskUsage { usable_free_bytes, shards: sizes.collect() };
        if !meta::is_led_here(replicas) {
            // This node may lead the meta shard again later, and the reports that it holds would be outdated by then.
            // Only the measurements of its own shards stay.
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

        // A plan leaves its row's epoch as it is. So the planner's plan would be applied behind an operator's, and
        // replace it after the operator was told of its success.
        if map_shows_all_requests(replicas, view) {
            self.requested.clear();
        }
        for command in commands {
            if !matches!(&command, ClusterCommand::Plan { shard, .. } if self.requested.contains(shard)) {
                meta::propose(command, replicas);
            }
        }
    }

    /// Notes an operator's command before it is proposed.
    pub(crate) fn record_request(&mut self, command: &ClusterCommand, map: &CheckedMap) {
        if let ClusterCommand::Plan { shard, .. } = command
            && map.row(*shard).is_some()
        {
            self.requested.insert(*shard);
        }
    }

    /// Takes the report of a node. It counts only for shards of which the node has a replica.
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
            // A size from before the last split is that of both halves.
            let is_present = view.map.row(**shard).is_some_and(|row| row.arc == size.arc);
            limit > 0 && size.bytes > limit && is_present
        };

        // A shard that stays too large keeps the tick at which it first was. One that shrinks in between starts anew.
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
        let has_lasted = |since: u64| self.ticks - since >= view.settings.silence_ticks;
        let silences = meta::silences(replicas);
        let dead = silences.iter().filter(|(_, silence)| settings.dead_minutes().is_some_and(|it| silence.is_dead(it)));
        PlannerInput {
            // A node that has not reported yet counts as full, so that no data is planned on it.
            free_space: view.nodes().map(|node| (node, self.free_space.get(&node).copied().unwrap_or(0))).collect(),
            bytes: self.sizes.iter().map(|(shard, size)| (*shard, size.bytes)).collect(),
            oversized: self
                .oversized
                .iter()
                .filter(|(_, since)| has_lasted(**since))
                .map(|(shard, _)| *shard)
                .collect(),
            long_unreachable: dead.map(|(node, _)| *node).collect(),
            lowers_replicas: settings.of_cluster().get(Setting::Replication).is_some(),
            shards_min: self.shards_min(peers, view),
            shards_max: shards_max(view),
            gathers_leaders: settings.of_cluster().gathers_leaders(),
            leader_zone: settings.of_cluster().get(Setting::LeaderZone),
            operator_chosen_leaders: replicas
                .state(META_SHARD)
                .map(|meta| meta.chosen_leaders().clone())
                .unwrap_or_default(),
        }
    }

    /// The number of shards that the nodes call for. A person has chosen the number for the nodes of the founding, and
    /// a node that replaces a silent one adds nothing.
    fn shards_min(&self, peers: &Peers, view: NodeView<'_>) -> usize {
        let serves = |node: &NodeId| view.members().standing(*node).takes_replicas() && peers.is_connected(*node);
        let nodes = view.nodes().filter(serves).count();
        let wanted = nodes.saturating_mul(view.settings.shards_per_node).min(shards_max(view));
        if nodes > self.initial_members { wanted } else { 0 }
    }

    /// `None` unless this node leads a cluster that can change.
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
        let silences = meta::silences(replicas);
        let unreachable = view.nodes().filter(|node| !peers.is_connected(*node));
        Some(PlannerStatus {
            silent: unreachable
                .map(|node| (node, silences.get(&node).map_or(0, |silence| silence.minutes())))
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

/// Whether the meta shard has answered the commands of all callers, and the map has followed it.
fn map_shows_all_requests(replicas: &Replicas, view: NodeView<'_>) -> bool {
    let has_followed = replicas.state(META_SHARD).is_some_and(|meta| meta.revision().0 <= view.map.map().version.0);
    has_followed && replicas.get(META_SHARD).is_some_and(|meta| !meta.has_pending_commands())
}

fn shards_max(view: NodeView<'_>) -> usize {
    view.settings.shards_max.min(view.level().shards_max())
}
