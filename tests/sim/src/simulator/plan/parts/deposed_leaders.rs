//! How often leaders are kept from hearing that they are deposed; see [`crate::simulator::world::faults::deposed_leaders`].

use fastrand::Rng;
use kv_core::types::ShardId;

use crate::simulator::plan::{FaultSelection, Plan, mix};

/// Percentage of seeds that have such leaders.
const SHARE_PERCENT: u32 = 20;

/// The choices about such leaders.
#[derive(Clone, Debug, Default)]
pub struct StaleLeaders {
    /// How many such periods begin in a simulated minute, on average; 0 for none.
    pub often: f64,
    /// The periods that take place, among those that a run draws. Shrinking keeps those that a failing run needs.
    pub kept: FaultSelection,
}

impl Plan {
    /// Draws these choices for some seeds. They need three voters: of two, neither is elected without the other's vote.
    pub(crate) fn draw_stale_leaders(&mut self) {
        let mut rng = Rng::with_seed(mix(self.seed, "unaware leaders"));
        if rng.u32(..100) < SHARE_PERCENT && self.voters(ShardId(1)) >= 3 && self.faults.happen() {
            self.unaware.often = 8.0 + 20.0 * rng.f64();
        }
    }
}
