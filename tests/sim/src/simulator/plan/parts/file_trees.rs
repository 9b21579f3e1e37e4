//! Runs in which the key index of some processes reads the checkpoints' files. A node may change its kind of index at each start.

use fastrand::Rng;
use kv_core::file_tree::{IndexPlan, SECTION_BYTES};

use crate::simulator::plan::Plan;

impl Plan {
    /// Lets a quarter of the seeds have trees of files.
    pub(crate) fn draw_file_trees(&mut self) {
        self.file_trees_percent = [100, 60, 0, 0, 0, 0, 0, 0][self.stream("file trees").usize(..8)];
    }

    /// The plan of the indexes for a process with this seed, if its trees read files. Simulated files are small, so most plans
    /// have short sections. Some have too little memory for a filter.
    pub(crate) fn file_trees(&self, seed: u64) -> Option<IndexPlan> {
        let mut rng = Rng::with_seed(seed);
        (rng.u32(..100) < self.file_trees_percent).then(|| IndexPlan {
            bytes_per_mib: [0, 20_000, 1 << 20, 1 << 20][rng.usize(..4)],
            section_bytes: [1, 100, 500, SECTION_BYTES][rng.usize(..4)],
            seed,
        })
    }
}
