//! Fault bursts that make nodes slow for long enough that the cluster detects it.
//!
//! One, two or all nodes get slow syncs, a twentieth of a processor, or slow links. The slowness is either continuous
//! or intermittent.
//!
//! *Never produced*: a link that is slow in only one direction.

use super::BurstEvent;
use crate::simulator::world::{World, cluster::machine::CpuThrottle};

/// The resource that makes a simulated node slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlownessKind {
    /// The node's disk syncs take 100 times as long as normal.
    Disk,
    /// The node runs for only 5 ms out of every 100 ms.
    Cpu,
    /// Messages to and from the node take an extra 50 ms.
    Link,
}

impl SlownessKind {
    /// All the ways in which a node can be slow.
    pub const ALL: [Self; 3] = [Self::Disk, Self::Cpu, Self::Link];
}

impl World {
    /// Makes a node's disk, CPU or network slow, or restores its normal speed if `is_slow` is false.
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

    /// Schedules a random period of slowness for one or more consecutive nodes, starting with node `first`.
    pub(super) fn slow_down(&mut self, first: usize) {
        let nodes = self.machines.len();
        let rng = &mut self.bursts.rng;
        let how = SlownessKind::ALL[rng.usize(..SlownessKind::ALL.len())];
        let count = [1, 1, 1, 2, nodes][rng.usize(..5)].min(nodes);
        let periods = [1, 1, 3][rng.usize(..3)];
        let period_micros = rng.u64(4_000_000..30_000_000) / periods;

        for node in (first..first + count).map(|node| node % nodes) {
            for change in 0..2 * periods {
                self.schedule_burst_event(
                    change * period_micros,
                    BurstEvent::Slow { node, how, is_slow: change % 2 == 0 },
                );
            }
        }
    }
}
