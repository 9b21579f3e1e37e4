//! Plan parameters for stale leaders, which are prevented from learning that they were deposed. See
//! [`crate::simulator::world::faults::deposed_leaders`].

use fastrand::Rng;
use kv_core::types::ShardId;

use crate::simulator::plan::{FaultSelection, Plan, mix};

/// Percentage of seeds that inject stale leader faults, which keep a leader from learning that it was deposed.
const SHARE_PERCENT: u32 = 20;

/// Parameters for the fault that prevents a leader from learning that it was deposed.
#[derive(Clone, Debug, Default)]
pub struct StaleLeaders {
    /// Average number of times per simulated minute that a leader is kept from learning that it was deposed, or 0 to
    /// disable this fault.
    pub often: f64,
    /// Which of the generated stale leader faults are actually injected. When a failing run is minimized, only the
    /// faults needed to reproduce it are kept.
    pub kept: FaultSelection,
}

impl Plan {
    /// For some seeds, enables the fault that keeps a leader from learning that it was deposed. The fault requires at
    /// least three voters, because with two, neither can be elected without the other's vote.
    pub(crate) fn draw_stale_leaders(&mut self) {
        let mut rng = Rng::with_seed(mix(self.seed, "unaware leaders"));
        if rng.u32(..100) < SHARE_PERCENT && self.voters(ShardId(1)) >= 3 && self.faults.any_enabled() {
            self.unaware.often = 8.0 + 20.0 * rng.f64();
        }
    }
}
