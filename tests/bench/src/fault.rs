//! The faults of a leader through which `peers` sends puts, and the names of their figures.

use std::time::Duration;

/// The puts begin so long before the fault.
pub const HEALTHY: Duration = Duration::from_secs(2);
/// A cluster has so long to react to a slow disk. The percentile counts from then on.
pub const REACTION: Duration = Duration::from_secs(5);
/// A timeline has the longest put that began in each interval of this length.
pub const INTERVAL: Duration = Duration::from_millis(100);

/// The figure of a timeline. Its workload is the name of the fault.
pub const TIMELINE: &str = "longest put of each 100 ms, ms";
/// The longest put from the fault on.
pub const LONGEST: &str = "longest put, ms";
/// The 99th percentile before the fault.
pub const P99_BEFORE: &str = "p99 before, ms";
/// The 99th percentile from [`REACTION`] after the fault on.
pub const P99_AFTER: &str = "p99 from 5 s on, ms";

/// A fault of the node that leads. It lasts until the end of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL, while further callers saturate the cluster.
    Kill,
    /// SIGSTOP.
    Freeze,
    /// Each sync takes 100 ms more.
    SlowDisk,
}

impl Fault {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Freeze, Self::SlowDisk];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill under load",
            Self::Freeze => "freeze",
            Self::SlowDisk => "slow disk",
        }
    }

    /// The time for which puts go on after it has begun.
    pub fn lasts(self) -> Duration {
        match self {
            Self::Kill | Self::Freeze => Duration::from_secs(3),
            Self::SlowDisk => Duration::from_secs(8),
        }
    }

    /// The number of its runs. A pause depends on random election timeouts, while the percentiles of a slow disk come
    /// from thousands of puts.
    pub fn rounds(self) -> usize {
        match self {
            Self::Kill => 5,
            Self::Freeze => 3,
            Self::SlowDisk => 1,
        }
    }

    /// The name of one of its figures in the results.
    pub fn figure(self, name: &str) -> String {
        format!("{}: {name}", self.name())
    }
}
