//! How often the state of replicas is altered; see [`crate::simulator::world::faults::states::diverged_state`].

use fastrand::Rng;

use crate::simulator::plan::{FaultSelection, mix};

/// The choices about altered states.
#[derive(Clone, Debug, Default)]
pub struct Divergences {
    /// The average number in a simulated minute; 0 for none.
    pub often: f64,
    /// Whether half of the changes hit records of the key index instead of the state in memory.
    pub trees: bool,
    /// The changes that take place, among those that a run draws. Shrinking keeps those that a failing run needs.
    pub kept: FaultSelection,
}

impl Divergences {
    /// Draws these choices; most seeds have no such changes. They need three replicas, since two can't outvote each
    /// other.
    pub(crate) fn draw(seed: u64, replicas: u64, has_faults: bool) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "divergence"));
        let is_wanted = rng.u32(..4) == 0 && replicas >= 3 && has_faults;
        Self {
            often: if is_wanted { 0.5 + 5.0 * rng.f64() } else { 0.0 },
            trees: is_wanted && rng.bool(),
            kept: FaultSelection::All,
        }
    }
}
