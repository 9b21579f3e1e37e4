//! Runs that begin from empty directories, for a share of the seeds. Their choices are drawn from a random stream of
//! their own.

use fastrand::Rng;

use crate::simulator::plan::mix;

/// Percentage of seeds that begin from empty directories.
const SHARE_PERCENT: u32 = 30;

/// The choices that such a run adds.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootstrapPlan {
    /// Whether the run begins from empty directories. If not, it begins with a founded cluster, and the other fields
    /// have no effect.
    pub from_empty: bool,
    /// All nodes start within this time, in microseconds.
    pub starts_within_micros: u64,
    /// The number of additional faults while the cluster is founded.
    pub early_faults: u32,
    /// The length of the period in which they happen, in microseconds.
    pub early_micros: u64,
    /// How many whole disks are lost in a simulated minute after that period.
    pub wipe: f64,
    /// How many nodes are started with wrong settings in a simulated minute after that period.
    pub otherwise: f64,
    /// Percentage of writes of the identity file that a crash cuts short.
    pub cut_percent: u32,
    /// How often in a simulated minute a disk is copied, or replaced by its copy.
    pub put_back: f64,
}

impl BootstrapPlan {
    /// Draws these choices; most seeds begin with a founded cluster.
    pub(crate) fn draw(seed: u64) -> Self {
        let mut rng = Rng::with_seed(mix(seed, "founding"));
        if rng.u32(..100) >= SHARE_PERCENT {
            return Self::default();
        }
        let calm = rng.u32(..3) == 0;
        let mut copies = Rng::with_seed(mix(seed, "older copies"));
        Self {
            from_empty: true,
            starts_within_micros: [1_000, 500_000, 5_000_000][rng.usize(..3)],
            early_faults: if calm { 0 } else { rng.u32(1..=20) },
            early_micros: rng.u64(500_000..=10_000_000),
            wipe: if rng.bool() { 2.0 * rng.f64() } else { 0.0 },
            otherwise: if rng.bool() { 2.0 * rng.f64() } else { 0.0 },
            cut_percent: if calm || rng.bool() { 0 } else { rng.u32(1..=30) },
            put_back: if copies.bool() { 3.0 + 9.0 * copies.f64() } else { 0.0 },
        }
    }

    /// A founding without faults, to which single ones can be added.
    #[must_use]
    pub fn without_faults() -> Self {
        Self { from_empty: true, starts_within_micros: 1, early_micros: 1, ..Self::default() }
    }
}
