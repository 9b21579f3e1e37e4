//! Plan parameters for failing directory operations and for key indexes that lose writes. See
//! [`crate::simulator::world::faults::disks::directories`].

use fastrand::Rng;

use crate::simulator::plan::mix;

/// Parameters for failing directory operations, and for key indexes that lose their most recent writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct DirectoryFaults {
    /// Average number of failed directory operations, such as renames and directory syncs, per simulated minute across
    /// the cluster.
    pub often: f64,
    /// Whether a key index may lose its most recent writes when its process terminates.
    pub trees_go_back: bool,
}

impl DirectoryFaults {
    /// Generates the directory and key index fault parameters for a seed. Both are disabled if `has_faults` is false.
    pub(crate) fn draw(seed: u64, has_faults: bool) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "name faults"));
        let fails = rng.u32(..3) == 0 && has_faults;
        let back = rng.bool() && has_faults;
        Self { often: if fails { 0.5 + 4.0 * rng.f64() } else { 0.0 }, trees_go_back: back }
    }
}
