//! Fault bursts that affect a node's threads: they pause in the middle of their work, or get a twentieth of a
//! processor.
//!
//! A node may pause for half an election timeout to four election timeouts, at one of two points: after it computes an
//! event loop turn but before any output takes effect, or after its WAL is synced but before the node is notified. A
//! CPU-starved node runs for the first twentieth of each period (20 ms to 2 s), as under the kernel's CPU bandwidth
//! control. All the ticks that it misses in between count as one.
//!
//! *Never produced*: a pause between two outputs of the same turn (to everyone else this looks like delayed messages,
//! which the network produces); threads of one node that are starved independently.

use super::BurstEvent;
use crate::simulator::{
    plan::bursts::Burst,
    world::{Event, World, cluster::machine::CpuThrottle},
};

impl World {
    /// Arranges for a node to pause after its next event loop turn or WAL sync, or throttles its CPU for a while,
    /// depending on `burst`.
    pub(crate) fn stall(&mut self, burst: Burst, node: usize) {
        let election_micros = self.plan.election_micros();
        let pause = self.bursts.rng.u64(election_micros / 2..=4 * election_micros);
        let machine = &mut self.machines[node];
        match burst {
            Burst::PauseInTurn => machine.pause_in_turn = Some(pause),
            Burst::PauseAfterSync => machine.pause_after_sync = Some(pause),
            _ => {
                let period = [20_000, 100_000, 500_000, 2_000_000][self.bursts.rng.usize(..4)];
                let phase = self.bursts.rng.u64(..period);
                self.machines[node].starved = Some(CpuThrottle { period, phase });
                let lasts = 2 * self.bursts.draw_duration();
                self.schedule_burst_event(lasts, BurstEvent::EndStarvation(node));
            }
        }
    }

    /// If a pause was requested for the node's current event loop turn, pauses the node before it performs the turn's
    /// outputs, and schedules those outputs for the end of the pause. Returns whether the node was paused.
    pub(crate) fn pauses_in_turn(&mut self, node: usize, start: u64) -> bool {
        let Some(pause) = self.machines[node].pause_in_turn.take() else { return false };
        let until = self.now + pause;
        self.machines[node].paused_until = self.machines[node].paused_until.max(until);
        self.trace.log(self.now, || format!("n{} stands still within a turn", node + 1));
        self.queue.push(until, Event::Release { node, start });
        true
    }

    /// Performs the outputs that were held back while the node was paused after an event loop turn.
    pub(crate) fn release(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) {
            return;
        }
        let process = self.machines[node].process.as_mut().expect("the process is current");
        let mut outputs = std::mem::take(&mut process.held);
        process.holds = false;
        process.turn_scheduled = true;
        self.observe_turn(node, &outputs);
        self.perform(node, &mut outputs);
        // Process the inputs that arrived during the pause.
        self.queue.push(self.now, Event::Turn { node, start });
    }

    /// If a pause was requested for the node's next WAL sync, pauses the node now, before it is notified that the sync
    /// completed.
    pub(crate) fn pause_after_sync(&mut self, node: usize) {
        if let Some(pause) = self.machines[node].pause_after_sync.take() {
            let machine = &mut self.machines[node];
            machine.paused_until = machine.paused_until.max(self.now + pause);
            self.trace.log(self.now, || format!("n{} stands still after a sync", node + 1));
        }
    }
}
