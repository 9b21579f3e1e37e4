//! Keeps the node's copy of the cluster's settings, and lays it over the node's own.
//!
//! A replica of the meta shard has them in its state. Its leader also answers each node's report, once a second, with
//! them. So a node without such a replica goes by its own settings from its start until that answer. That can only
//! affect its rate of moves, its log and its verdicts on slow nodes, since the leader of the meta shard alone acts on the others.

use super::meta;
use crate::{
    model::{
        cluster_settings::{ClusterSettings, REPAIR_MINUTES_DEFAULT, SLOW_MS_DEFAULT, Setting},
        shard_map::CheckedMap,
        types::{META_SHARD, NodeId},
    },
    node::replicas::Replicas,
    turn::{io::Output, message::PeerMessage, settings::Settings},
};

/// The settings by which a node goes.
#[derive(Clone, Copy, Debug, Default)]
pub struct SettingSync {
    own: ClusterSettings,
    cluster: ClusterSettings,
}

impl SettingSync {
    pub(crate) fn new(settings: &Settings, initial_replication: u32) -> Self {
        let mut own = ClusterSettings::default();
        own.set(Setting::Replication, Some(initial_replication.into()));
        own.set(Setting::MoveBytesPerSecond, Some(settings.move_bytes_per_second));
        own.set(Setting::SplitBytes, Some(settings.split_bytes));
        own.set(Setting::ShardsPerNode, Some(settings.shards_per_node as u64));
        own.set(Setting::RepairMinutes, Some(REPAIR_MINUTES_DEFAULT.into()));
        own.set(Setting::SlowMs, Some(SLOW_MS_DEFAULT));
        Self { own, cluster: ClusterSettings::default() }
    }

    /// The values that the cluster has.
    #[must_use]
    pub fn of_cluster(&self) -> &ClusterSettings {
        &self.cluster
    }

    /// The cluster's value, or else the node's. Only the shell knows the node's own log level.
    #[must_use]
    pub fn value(&self, setting: Setting) -> u64 {
        self.cluster.get(setting).or(self.own.get(setting)).unwrap_or(0)
    }

    pub(crate) fn replication(&self) -> usize {
        self.value(Setting::Replication) as usize
    }

    /// The silent minutes after which a node is dead; `None` while repairs are paused.
    pub(crate) fn dead_minutes(&self) -> Option<u32> {
        (self.value(Setting::RepairPaused) == 0).then(|| self.value(Setting::RepairMinutes) as u32)
    }

    /// Whether no node may be replaced without a person.
    pub(crate) fn is_repair_paused(&self) -> bool {
        self.dead_minutes().is_none()
    }

    /// Takes the settings that a replica of the meta shard here has applied.
    pub(in crate::node) fn follow_meta(&mut self, replicas: &Replicas, settings: &mut Settings) {
        if let Some(state) = replicas.state(META_SHARD) {
            self.apply(&state.policy().settings, settings);
        }
    }

    /// Answers the report of a node. A cluster below level 3 has no settings, so no older build gets the message.
    pub(crate) fn send_settings(&self, to: NodeId, outputs: &mut Vec<Output>) {
        if self.cluster.version() > 0 {
            outputs.push(Output::Send { to, message: PeerMessage::Settings(Box::new(self.cluster)) });
        }
    }

    /// Takes such an answer, from a node that could write the settings anyway.
    pub(crate) fn handle_settings(
        &mut self,
        from: NodeId,
        received: &ClusterSettings,
        map: &CheckedMap,
        settings: &mut Settings,
    ) {
        if meta::nodes(map).any(|node| node == from) {
            self.apply(received, settings);
        }
    }

    fn apply(&mut self, newer: &ClusterSettings, settings: &mut Settings) {
        if newer.version() > self.cluster.version() {
            self.cluster = *newer;
            settings.move_bytes_per_second = self.value(Setting::MoveBytesPerSecond);
            settings.split_bytes = self.value(Setting::SplitBytes);
            settings.shards_per_node = self.value(Setting::ShardsPerNode) as usize;
        }
    }
}
