//! Plan parameters for corrupting the state of replicas. See
//! [`crate::simulator::world::faults::states::diverged_state`].

use fastrand::Rng;

use crate::simulator::plan::{FaultSelection, mix};

/// Parameters for the fault that corrupts a replica's state, so that it diverges from the other replicas.
#[derive(Clone, Debug, Default)]
pub struct Divergences {
    /// Average number of state corruptions per simulated minute, or 0 to disable them.
    pub often: f64,
    /// Whether half of the injected state corruptions should make a record disappear from the replica's key index.
    /// Otherwise, all of them alter the replica's in-memory state.
    pub trees: bool,
    /// Which of the generated state corruptions are actually injected. When a failing run is minimized, only the
    /// corruptions needed to reproduce it are kept.
    pub kept: FaultSelection,
}

impl Divergences {
    /// Generates the state corruption parameters for a seed. Most seeds have no corruption. The fault requires at least
    /// three replicas, so that the correct replicas can outvote the corrupted one.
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
