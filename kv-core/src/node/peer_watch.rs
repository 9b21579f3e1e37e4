//! Notifies a node's components when a peer is lost, and when the node itself becomes slow.

use super::Node;
use crate::{
    model::{cluster_settings::Setting, level::Level, types::NodeId},
    turn::{
        LossCause,
        io::{Notice, Output},
    },
};

impl Node {
    /// Handles a peer connecting with a build of the given feature `level`, or disconnecting if `level` is `None`.
    pub(super) fn handle_connection_change(&mut self, peer: NodeId, level: Option<Level>, outputs: &mut Vec<Output>) {
        self.peers.update_connection(peer, level, self.environment.settings.level);
        if level.is_none() {
            self.pings.discard_measurements(peer);
            return self.handle_peer_loss(peer, LossCause::Connection, outputs);
        }

        self.environment.health.connected(peer);
        self.user_sync.send_version(peer, outputs);
    }

    /// Handles the loss of a peer by starting elections for the shards that it led, and retrying the transaction steps
    /// that were waiting for it.
    fn handle_peer_loss(&mut self, peer: NodeId, cause: LossCause, outputs: &mut Vec<Output>) {
        let was_leader = self.follows(peer);
        self.environment.health.record_failure(peer, was_leader, &self.environment.settings);
        self.environment.health.mark_lost(peer, cause);
        self.replicas.handle_leader_loss(peer, &mut self.environment.context(outputs));

        let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
        coordinator.retry_due_steps(&mut shards, &mut cx);
    }

    /// Checks whether `peer` leads any shard that this node has a replica of.
    fn follows(&self, peer: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.leader() == Some(peer))
    }

    /// Treats shard leaders that stopped responding as failed, and periodically pings the nodes with which this node
    /// shares a shard. Called on every tick.
    pub(super) fn watch_peers(&mut self, outputs: &mut Vec<Output>) {
        for peer in self.environment.health.tick(&self.environment.settings) {
            self.pings.discard_measurements(peer);
            // Only leaders are expected to send heartbeats. Any other peer may simply be idle.
            if self.follows(peer) {
                self.handle_peer_loss(peer, LossCause::Silence, outputs);
            }
        }

        if self.pings.tick(&self.peers, &self.setting_sync, &mut self.environment.context(outputs)) {
            self.environment.health.record_pings(self.pings.recent());
            self.environment.health.leader_zone = self.setting_sync.of_cluster().get(Setting::LeaderZone);
            self.update_slowness(outputs);
        }
    }

    fn update_slowness(&mut self, outputs: &mut Vec<Output>) {
        let reason = self.pings.slow_reason();
        if self.environment.pressure.set_slow(reason.is_some()) {
            // Wake the replicas, because a quiescent leader would not notice that it has to transfer leadership.
            self.replicas.wake_all(|_| {});
            outputs.push(Output::Notice(reason.map_or(Notice::Recovered, Notice::Slow)));
        }
    }
}
