//! Plan parameters for leader failures that lose recently acknowledged async writes. See
//! [`crate::simulator::world::faults::lost_leaders`].

use fastrand::Rng;
use kv_core::types::ShardId;

use crate::simulator::plan::{FaultSelection, Plan, mix};

/// Percentage of seeds in which leaders are made to fail and lose async writes that they just acknowledged.
const SHARE_PERCENT: u32 = 15;

/// Parameters for the fault in which a leader fails and loses the async writes that it just acknowledged.
#[derive(Clone, Debug, Default)]
pub struct LeaderLosses {
    /// Average number of times per simulated minute that a leader fails and loses recently acknowledged async writes,
    /// or 0 to disable this fault.
    pub often: f64,
    /// Maximum time for which a leader is partitioned from the other nodes before the simulator takes it down, in
    /// microseconds.
    pub cut_micros_max: u64,
    /// Which of the generated leader failures are actually injected. When a failing run is minimized, only the failures
    /// needed to reproduce it are kept.
    pub kept: FaultSelection,
}

impl Plan {
    /// For some seeds, enables leader failures that lose recently acknowledged async writes. Also sets a workload that
    /// exposes such losses: few shards, many async writes, short client timeouts, and a client network that delays
    /// requests for longer than an election takes.
    pub(crate) fn draw_losses(&mut self) {
        let mut rng = Rng::with_seed(mix(self.seed, "lost leaders"));
        if rng.u32(..100) >= SHARE_PERCENT || self.voters(ShardId(1)) < 3 || !self.faults.any_enabled() {
            return;
        }
        self.losses.often = 20.0 + 40.0 * rng.f64();
        self.losses.cut_micros_max = [0, 60_000, 200_000][rng.usize(..3)];
        self.shards = rng.u64(1..=2);
        let workload = &mut self.workload;
        workload.operations_per_second = 60;
        workload.keys = workload.keys.max(12);
        workload.open_max = rng.usize(3..=8);
        workload.reads_percent = rng.u32(10..=40);
        workload.conditions_percent = rng.u32(..=10);
        workload.previous_percent = rng.u32(..=10);
        workload.async_percent = rng.u32(50..=95);
        self.clients.answer_micros_max = [30_000, 100_000][rng.usize(..2)];
        self.clients.held_micros_max = [1_000_000, 3_000_000][rng.usize(..2)];
        self.clients.prompt_percent = rng.u32(60..=90);
    }
}
