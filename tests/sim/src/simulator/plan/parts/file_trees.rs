//! Plan parameters for the indexes of checkpoint files. They may change each time a process starts.

use fastrand::Rng;
use kv_core::file_tree::{IndexPlan, SECTION_BYTES};

use crate::simulator::plan::Plan;

impl Plan {
    /// Generates random settings for the checkpoint file indexes of one simulated process. Simulated files are small,
    /// so the settings usually make each index entry cover a small section of the file. Some seeds leave too little
    /// memory for a Bloom filter.
    pub(crate) fn indexes(seed: u64) -> IndexPlan {
        let mut rng = Rng::with_seed(seed);
        IndexPlan {
            bytes_per_mib: [0, 20_000, 1 << 20, 1 << 20][rng.usize(..4)],
            section_bytes: [1, 100, 500, SECTION_BYTES][rng.usize(..4)],
            seed,
        }
    }
}
