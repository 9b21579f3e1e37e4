//! The leader faults that the `peers` failover benchmark injects while sending puts, and the names of the resulting
//! metrics.

use std::time::Duration;

/// How long puts run against the healthy cluster before the fault is injected.
pub const HEALTHY: Duration = Duration::from_secs(2);
/// Time that a cluster is given to react to a slow disk. Puts that start within this time of the fault are excluded
/// from the reported post-fault p99 latency.
pub const REACTION: Duration = Duration::from_secs(5);
/// Bucket width of a latency timeline. Each bucket holds the highest latency among the puts that started in it.
pub const INTERVAL: Duration = Duration::from_millis(100);

/// Metric name for the put latency timeline of a failover run. The timeline is saved with the fault's name in place of
/// a workload name.
pub const TIMELINE: &str = "longest put of each 100 ms, ms";
/// Metric name for the highest put latency after the fault is injected.
pub const LONGEST: &str = "longest put, ms";
/// Metric name for the p99 put latency before the fault is injected.
pub const P99_BEFORE: &str = "p99 before, ms";
/// Metric name for the p99 latency of puts that start at least [`REACTION`] after the fault is injected.
pub const P99_AFTER: &str = "p99 from 5 s on, ms";

/// A fault that is injected at the leader's node and persists until the end of the benchmark run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Kills the leader with SIGKILL while additional clients saturate the cluster.
    Kill,
    /// Freezes the leader with SIGSTOP.
    Freeze,
    /// Delays each of the leader's fsyncs by 100 ms.
    SlowDisk,
}

impl Fault {
    /// All faults, in the order in which they are benchmarked.
    pub const ALL: [Self; 3] = [Self::Kill, Self::Freeze, Self::SlowDisk];

    /// Returns the fault's name, as shown in results and plots.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill under load",
            Self::Freeze => "freeze",
            Self::SlowDisk => "slow disk",
        }
    }

    /// Returns how long the benchmark keeps sending puts after the fault is injected.
    pub fn duration(self) -> Duration {
        match self {
            Self::Kill | Self::Freeze => Duration::from_secs(3),
            Self::SlowDisk => Duration::from_secs(8),
        }
    }

    /// Returns how many times to benchmark this fault. The outage after a kill or freeze depends on random election
    /// timeouts, so those faults need several runs. A single slow-disk run is enough, because it yields percentiles
    /// over thousands of puts.
    pub fn rounds(self) -> usize {
        match self {
            Self::Kill => 5,
            Self::Freeze => 3,
            Self::SlowDisk => 1,
        }
    }

    /// Returns the name under which the metric `name` is saved for this fault.
    pub fn metric_name(self, name: &str) -> String {
        format!("{}: {name}", self.name())
    }
}
