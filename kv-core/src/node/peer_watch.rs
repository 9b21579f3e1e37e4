//! Tells the parts of a node when a peer is lost, and when the node itself is slow.

use super::Node;
use crate::{
    model::{cluster_settings::Setting, level::Level, types::NodeId},
    turn::{
        LossCause,
        io::{Notice, Output},
    },
};

impl Node {
    /// The connection to a peer whose build has this level was made, or is gone.
    pub(super) fn handle_connection_change(&mut self, peer: NodeId, level: Option<Level>, outputs: &mut Vec<Output>) {
        self.peers.update_connection(peer, level, self.environment.settings.level);
        if level.is_none() {
            self.pings.forget(peer);
            return self.handle_peer_loss(peer, LossCause::Connection, outputs);
        }

        self.environment.health.connected(peer);
        if level >= Some(Level::MEMBERS) {
            self.user_sync.send_version(peer, outputs);
        }
    }

    /// Elects other leaders in place of a peer, and stops waiting for its answers.
    fn handle_peer_loss(&mut self, peer: NodeId, cause: LossCause, outputs: &mut Vec<Output>) {
        // The simulator's older builds must wait for their timeouts, as the real ones do.
        if self.environment.settings.level < Level::QUICK_ELECTIONS {
            return;
        }

        let was_leader = self.follows(peer);
        self.environment.health.record_failure(peer, was_leader, &self.environment.settings);
        self.environment.health.mark_lost(peer, cause);
        self.replicas.handle_leader_loss(peer, &mut self.environment.context(outputs));

        let (coordinator, mut shards, mut cx) = self.lend_to_coordinator(outputs);
        coordinator.retry_due_steps(&mut shards, &mut cx);
    }

    /// Whether a peer leads a shard of this node.
    fn follows(&self, peer: NodeId) -> bool {
        self.replicas.iter().any(|replica| replica.leader() == Some(peer))
    }

    /// Each tick: loses the leaders that have fallen silent, and pings the partners when that is due.
    pub(super) fn watch_peers(&mut self, outputs: &mut Vec<Output>) {
        for peer in self.environment.health.tick(&self.environment.settings) {
            self.pings.forget(peer);
            // Only a leader owes heartbeats. Any other peer may just have nothing to say.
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
            // A quiescent leader would not notice that it has to hand over.
            self.replicas.wake_all(|_| {});
            outputs.push(Output::Notice(reason.map_or(Notice::Recovered, Notice::Slow)));
        }
    }
}
