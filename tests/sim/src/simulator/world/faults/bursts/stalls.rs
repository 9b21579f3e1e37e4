//! Bursts on a node's threads: they stand still in the middle of their work, or get a twentieth of a processor.
//!
//! A node may stand still for half an election timeout to four of them, either after it has computed a turn and before
//! any output takes effect, or after its log was synced and before it hears of that. A starved node runs for the first
//! twentieth of each period (20 ms to 2 s), as the kernel's bandwidth control does it. All ticks that it misses
//! meanwhile count as one.
//!
//! *Never produced*: a pause between two outputs of the same turn (for all others that is the same as late messages,
//! which the network produces); threads of one node that are starved separately.

use super::BurstEvent;
use crate::simulator::{
    plan::bursts::Burst,
    world::{Event, World, cluster::machine::CpuThrottle},
};

impl World {
    /// Makes a node stand still after its next turn or sync, or starves it for a while.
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

    /// Whether the outputs of this turn wait because the node stands still; if so, schedules their release.
    pub(crate) fn pauses_in_turn(&mut self, node: usize, start: u64) -> bool {
        let Some(pause) = self.machines[node].pause_in_turn.take() else { return false };
        let until = self.now + pause;
        self.machines[node].paused_until = self.machines[node].paused_until.max(until);
        self.trace.log(self.now, || format!("n{} stands still within a turn", node + 1));
        self.queue.push(until, Event::Release { node, start });
        true
    }

    /// Lets the outputs of the turn before the pause take effect.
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
        // Handles the inputs that arrived during the pause.
        self.queue.push(self.now, Event::Turn { node, start });
    }

    /// Makes the node stand still after a sync of its log, if that is planned, before it hears of the sync.
    pub(crate) fn pause_after_sync(&mut self, node: usize) {
        if let Some(pause) = self.machines[node].pause_after_sync.take() {
            let machine = &mut self.machines[node];
            machine.paused_until = machine.paused_until.max(self.now + pause);
            self.trace.log(self.now, || format!("n{} stands still after a sync", node + 1));
        }
    }
}
