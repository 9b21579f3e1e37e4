//! How often changes of names fail, and whether key indexes lose writes; see [`crate::simulator::world::faults::disks::directories`].

use fastrand::Rng;

use crate::simulator::plan::mix;

/// The choices about these faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct DirectoryFaults {
    /// The average number of failing changes of names and syncs of directories in a simulated minute, for the whole
    /// cluster.
    pub often: f64,
    /// Whether a key index may lose its latest writes when its process ends.
    pub trees_go_back: bool,
}

impl DirectoryFaults {
    /// Draws these choices; a run without faults has none of them.
    pub(crate) fn draw(seed: u64, has_faults: bool) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "name faults"));
        let fails = rng.u32(..3) == 0 && has_faults;
        let back = rng.bool() && has_faults;
        Self { often: if fails { 0.5 + 4.0 * rng.f64() } else { 0.0 }, trees_go_back: back }
    }
}
