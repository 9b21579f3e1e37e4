//! Bursts in which nodes are slow for long enough to be found out.
//!
//! One node, two or all have slow syncs, a twentieth of a processor, or slow links. That lasts, or comes and goes.
//!
//! *Never produced*: a link that is slow in one direction only.

use super::BurstEvent;
use crate::simulator::world::{World, cluster::machine::CpuThrottle};

/// The ways in which a node is slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlownessKind {
    /// Its syncs take a hundred times as long.
    Disk,
    /// It runs for 5 ms in every 100.
    Cpu,
    /// Its messages, and those to it, take 50 ms longer.
    Link,
}

impl SlownessKind {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Disk, Self::Cpu, Self::Link];
}

impl World {
    /// Makes a node slow, or ends that.
    pub(crate) fn set_slow(&mut self, node: usize, how: SlownessKind, is_slow: bool) {
        self.trace.log(self.now, || format!("n{} {how:?} slow: {is_slow}", node + 1));
        match how {
            SlownessKind::Disk => self.machines[node].slow_factor = if is_slow { 100 } else { 1 },
            SlownessKind::Cpu => {
                self.machines[node].starved = is_slow.then_some(CpuThrottle { period: 100_000, phase: 0 })
            }
            SlownessKind::Link => self.network.delay(node, if is_slow { 50_000 } else { 0 }),
        }
    }

    /// Schedules a period of slowness that begins with this node.
    pub(super) fn slow_down(&mut self, first: usize) {
        let nodes = self.machines.len();
        let rng = &mut self.bursts.rng;
        let how = SlownessKind::ALL[rng.usize(..SlownessKind::ALL.len())];
        let count = [1, 1, 1, 2, nodes][rng.usize(..5)].min(nodes);
        let spells = [1, 1, 3][rng.usize(..3)];
        let spell_micros = rng.u64(4_000_000..30_000_000) / spells;

        for node in (first..first + count).map(|node| node % nodes) {
            for change in 0..2 * spells {
                self.schedule_burst_event(
                    change * spell_micros,
                    BurstEvent::Slow { node, how, is_slow: change % 2 == 0 },
                );
            }
        }
    }
}
