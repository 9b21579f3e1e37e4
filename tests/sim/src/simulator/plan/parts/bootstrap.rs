//! Plan parameters for runs that bootstrap the cluster from empty data directories. Only some seeds do this, using a
//! separate random stream.

use fastrand::Rng;

use crate::simulator::plan::mix;

/// Percentage of seeds that bootstrap the cluster from empty data directories.
const SHARE_PERCENT: u32 = 30;

/// Parameters for simulating cluster bootstrap, and the faults related to it.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootstrapPlan {
    /// Whether the run starts from empty data directories. If false, the cluster is already bootstrapped, and the other
    /// bootstrap parameters have no effect.
    pub from_empty: bool,
    /// Length of the window in which all nodes first start, in microseconds.
    pub starts_within_micros: u64,
    /// Number of extra faults to inject during cluster bootstrap.
    pub early_faults: u32,
    /// Length of the initial period in which the extra bootstrap faults are injected, in microseconds.
    pub early_micros: u64,
    /// Number of disks wiped per simulated minute, after the initial `early_micros` period.
    pub wipe: f64,
    /// Average number of times per simulated minute that a node is started with wrong bootstrap settings, after the
    /// initial `early_micros` period.
    pub otherwise: f64,
    /// Percentage of writes to a node's identity file that are interrupted by a crash. That file stores the node's
    /// bootstrap state.
    pub cut_percent: u32,
    /// Average number of times per simulated minute that a node's disk is either copied, or rolled back to the copy
    /// made earlier.
    pub put_back: f64,
}

impl BootstrapPlan {
    /// Generates the bootstrap parameters for a seed. Most seeds start with a cluster that is already bootstrapped.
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

    /// Returns a plan that bootstraps from empty data directories without any faults, so that a test can inject
    /// individual ones.
    #[must_use]
    pub fn without_faults() -> Self {
        Self { from_empty: true, starts_within_micros: 1, early_micros: 1, ..Self::default() }
    }
}
