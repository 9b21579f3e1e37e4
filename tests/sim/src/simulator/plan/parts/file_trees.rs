//! How a process makes the indexes of checkpoint files. That may change at each start.

use fastrand::Rng;
use kv_core::file_tree::{IndexPlan, SECTION_BYTES};

use crate::simulator::plan::Plan;

impl Plan {
    /// The plan of the indexes for a process with this seed. Simulated files are small, so most plans have short sections.
    /// Some have too little memory for a filter.
    pub(crate) fn indexes(seed: u64) -> IndexPlan {
        let mut rng = Rng::with_seed(seed);
        IndexPlan {
            bytes_per_mib: [0, 20_000, 1 << 20, 1 << 20][rng.usize(..4)],
            section_bytes: [1, 100, 500, SECTION_BYTES][rng.usize(..4)],
            seed,
        }
    }
}
