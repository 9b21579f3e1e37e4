//! Fault bursts that last for many seconds while every node appears healthy most of the time: links that drop only
//! large messages, crash loops, and distant sites.
//!
//! *Never produced*: a large message that also blocks the small ones behind it, as it would on a real connection.

use super::BurstEvent;
use crate::simulator::world::{World, faults::injector::FaultKind};

impl World {
    /// Makes a node's outgoing links, and possibly its incoming links, silently drop large messages for a while.
    pub(super) fn drop_large_messages(&mut self, node: usize) {
        let mut links = self.peer_links_of(node);
        if self.bursts.rng.bool() {
            links.retain(|(from, _)| *from == node);
        }
        let bytes_max = [300, 1_400][self.bursts.rng.usize(..2)];
        self.network.limit_length(&links, bytes_max);

        let lasts = self.bursts.rng.u64(2_000_000..15_000_000);
        self.schedule_burst_event(lasts, BurstEvent::EndLengthLimit(links));
    }

    /// Simulates a crash loop by scheduling several kills of a node at regular intervals.
    pub(super) fn begin_crash_loop(&mut self, node: usize) {
        let period = self.bursts.rng.u64(1_000_000..8_000_000);
        for number in 0..self.bursts.rng.u64(3..=6) {
            self.schedule_burst_event(number * period, BurstEvent::Kill(node));
        }
    }

    pub(super) fn kill_in_loop(&mut self, node: usize) {
        if self.machines[node].runs() {
            self.inject_at(FaultKind::Kill, node);
        }
    }

    /// Assigns the nodes at random to two or three sites with network latency between them. The assignment lasts until
    /// the next call, or until fault injection stops.
    pub(crate) fn draw_sites(&mut self) {
        let rng = &mut self.bursts.rng;
        let sites: Vec<u64> = (0..rng.usize(2..=3)).map(|_| rng.u64(..50_000)).collect();
        let positions = self.machines.iter().map(|_| sites[rng.usize(..sites.len())]).collect();
        self.network.place_nodes(positions);
    }
}
