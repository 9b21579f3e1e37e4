//! Maintains the node's copy of the cluster settings, which override the node's local settings.
//!
//! A meta shard replica has the cluster settings in its state. The meta shard's leader also sends them in response to
//! each node's disk usage report, once per second. A node without a meta shard replica therefore uses its local
//! settings from startup until the first response. That can only affect its replica move rate, its logging and its
//! detection of slow nodes, because the other settings are only used by the meta shard's leader. The retention of deletion
//! rows is the exception, so a node trims none until its settings are [current](SettingSync::is_current).

use super::meta;
use crate::{
    model::{
        cluster_settings::{ClusterSettings, REPAIR_MINUTES_DEFAULT, SLOW_MS_DEFAULT, Setting},
        shard_map::CheckedMap,
        types::{META_SHARD, NodeId},
    },
    node::replicas::Replicas,
    replica::Replica,
    turn::{Context, io::Output, message::PeerMessage, settings::Settings},
};

/// A node's effective settings: the cluster-wide values, with the node's local values as a fallback.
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
        own.set(Setting::CatchUpHours, Some(settings.catch_up_hours));
        own.set(Setting::CatchUpBytes, Some(settings.catch_up_bytes));
        Self { own, cluster: ClusterSettings::default() }
    }

    /// Returns the settings that are set cluster-wide.
    #[must_use]
    pub fn of_cluster(&self) -> &ClusterSettings {
        &self.cluster
    }

    /// Returns the cluster-wide value of `setting`, falling back to the node's local value and then to 0. There is no
    /// local fallback for the logging level, because the core doesn't know the server's logging configuration.
    #[must_use]
    pub fn value(&self, setting: Setting) -> u64 {
        self.cluster.get(setting).or(self.own.get(setting)).unwrap_or(0)
    }

    pub(crate) fn replication(&self) -> usize {
        self.value(Setting::Replication) as usize
    }

    /// Returns the minutes of downtime after which a node is declared dead, or `None` while repairs are paused.
    pub(crate) fn dead_minutes(&self) -> Option<u32> {
        (self.value(Setting::RepairPaused) == 0).then(|| self.value(Setting::RepairMinutes) as u32)
    }

    /// Checks whether automatic repair is paused, in which case only an operator can replace a failed node.
    pub(crate) fn is_repair_paused(&self) -> bool {
        self.dead_minutes().is_none()
    }

    /// Applies the cluster settings stored in the local meta shard replica, if that replica exists and has newer
    /// settings than this node uses.
    pub(in crate::node) fn follow_meta(&mut self, replicas: &Replicas, settings: &mut Settings) {
        if let Some(state) = replicas.state(META_SHARD) {
            self.apply(&state.policy().settings, settings);
        }
    }

    /// Returns whether the node has probably learned the cluster's settings since it started. The meta shard's leader
    /// sends nothing if no setting was ever changed, so that wait ends after a minute.
    pub(in crate::node) fn is_current(&self, replicas: &Replicas, cx: &Context<'_>) -> bool {
        let has_waited = cx.steady.0 >= cx.settings.silence_ticks.saturating_mul(cx.settings.tick_micros);
        has_waited || replicas.get(META_SHARD).map_or(self.cluster.version() > 0, Replica::has_caught_up)
    }

    /// Sends the cluster settings to the node `to`, in response to its disk usage report.
    pub(crate) fn send_settings(&self, to: NodeId, outputs: &mut Vec<Output>) {
        if self.cluster.version() > 0 {
            outputs.push(Output::Send { to, message: PeerMessage::Settings(Box::new(self.cluster)) });
        }
    }

    /// Applies the cluster settings received from a peer. They are only accepted from a node with a meta shard replica,
    /// which could modify them anyway.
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
            settings.catch_up_hours = self.value(Setting::CatchUpHours);
            settings.catch_up_bytes = self.value(Setting::CatchUpBytes);
        }
    }
}
