//! Injects faults at the steps of a cut, the protocol that takes a consistent view of all shards. A cut takes
//! milliseconds, so faults at random times would rarely hit one.

use kv_core::{
    message::{CutStep, PeerMessage},
    types::NodeId,
};

use super::injector::FaultKind;
use crate::simulator::world::{Event, World};

impl World {
    /// Occasionally schedules a fault if `message` belongs to the protocol that takes a consistent snapshot or backup
    /// of all shards. The fault hits the sender or the receiver, just before or just after the message is handled.
    pub(crate) fn schedule_cut_fault(&mut self, from: usize, to: usize, message: &PeerMessage) {
        let PeerMessage::Cut(message) = message else { return };
        let is_renewal = matches!(message.step, CutStep::Renew(_) | CutStep::Renewed);
        let rng = &mut self.cut_faults_rng;
        if !is_renewal && rng.u32(..1_000_000) < self.plan.snapshots.fault_ppm {
            let node = if rng.bool() { from } else { to };
            let after = if rng.bool() { 0 } else { 200 };
            self.queue.push(self.now + after, Event::CutFault { node });
        }
    }

    pub(crate) fn inject_cut_fault(&mut self, node: usize) {
        if self.quiet {
            return;
        }

        match self.cut_faults_rng.u32(..7) {
            0 => self.inject_at(FaultKind::Kill, node),
            1 => self.inject_at(FaultKind::Pause, node),
            2 => self.inject_at(FaultKind::SlowDisk, node),
            3 => self.inject_at(FaultKind::DiskFull, node),
            4 => {
                self.trace.mark(self.now, Some(node), || "is cut off during a cut".to_owned());
                self.cut_for_a_while(self.peer_links_of(node));
            }
            // This pause can be longer than a cut's write hold, but is shorter than the coordinator's timeout.
            5 => self.machines[node].paused_until = self.now + self.cut_faults_rng.u64(..300_000),
            _ => {
                let to = NodeId(self.cut_faults_rng.u64(1..=self.plan.machines()));
                self.shards().into_iter().for_each(|shard| self.ask_for_transfer(node, shard, to));
            }
        }
    }
}
