//! Raw benchmark results, and the format of the file that stores them.
//!
//! The file has one JSON object per line: the [`Setup`] of a benchmark session, followed by its [`Series`]. Another
//! session can be appended, and supersedes the earlier results for each workload and system that it reran.

use serde::{Deserialize, Serialize};

use crate::{fault::TIMELINE, kind::Kind};

/// Metric name for throughput, in successful operations per second.
pub const PER_SECOND: &str = "PER SECOND";
/// Metric name for the median latency, in milliseconds.
pub const P50: &str = "P50 ms";
/// Metric name for the 99th percentile latency, in milliseconds.
pub const P99: &str = "P99 ms";
/// Metric name for the 99.9th percentile latency, in milliseconds.
pub const P999: &str = "P99.9 ms";
/// Metric name for the maximum latency, in milliseconds.
pub const LONGEST: &str = "longest ms";
/// Metric name for the servers' CPU time per operation in each round, in microseconds.
pub const CPU: &str = "CPU us/op";
/// Metric name for the servers' CPU time per operation, averaged over all rounds. Unlike the median, it includes
/// compactions that occur in only some rounds.
pub const MEAN_CPU: &str = "mean CPU us/op";
/// Metric name for the CPU time per operation of the client library and the load generator, in microseconds.
pub const CLIENT_CPU: &str = "client's CPU us/op";
/// Metric name for the number of cores that the servers and the load generator together kept busy.
pub const BUSY_CORES: &str = "busy cores";
/// Metric name for the number of failed operations.
pub const ERRORS: &str = "ERRORS";

/// Metric name for the throughput timeline, which has one value per second.
pub const RATE_TIMELINE: &str = "operations of each second";
/// Metric name for the p99 latency timeline, which has one value per second.
pub const P99_TIMELINE: &str = "p99 of each second, ms";

/// Metric name for the number of keys stored in the cluster.
pub const KEYS: &str = "keys";
/// Metric name for the total number of operations across all rounds.
pub const OPERATIONS: &str = "operations";
/// Metric name for the length of a measurement window, in seconds.
pub const SECONDS: &str = "window s";
/// Metric name for how long the servers stayed busy after a workload stopped, in seconds.
pub const BUSY_AFTER: &str = "busy afterwards s";
/// Metric name for the number of major compactions on one node across all rounds. For Valkey, it counts rewrites of the
/// append-only file.
pub const MAJOR_COMPACTIONS: &str = "base merges";

/// Metric name for the number of WAL fsyncs per operation, summed over all nodes.
pub const SYNCS: &str = "log syncs/op";
/// Metric name for the number of checkpoint file reads per operation, including reads served by the page cache.
pub const FILE_READS: &str = "file reads/op";
/// Metric name for the bytes that one node's checkpoints and compactions write per put.
pub const CHECKPOINT_BYTES: &str = "checkpoint B/put";
/// Metric name for the bytes read from the storage device per operation, summed over all nodes.
pub const DEVICE_BYTES: &str = "B from the device/op";

/// Metric name for read amplification: the bytes that the servers read through system calls, divided by the bytes of
/// keys and values that were put, counting every replica.
pub const READ: &str = "rchar per byte";
/// Metric name for write amplification: the bytes that the servers wrote through system calls, divided by the bytes of
/// keys and values that were put, counting every replica.
pub const WRITTEN: &str = "wchar per byte";
/// Metric name for resident memory in MiB, averaged over the nodes. The maximum over all rounds is reported.
pub const MEMORY: &str = "memory MiB";
/// Metric name for the total size of one node's files in MiB. The maximum over all rounds is reported.
pub const DISK: &str = "disk MiB";

/// The topology of a kv benchmark cluster: how many server processes bootstrap it, how many join later, and how many
/// nodes each process runs.
#[derive(Clone, Copy, Debug)]
pub struct Topology {
    /// Number of server processes that bootstrap the cluster.
    pub initial_members: usize,
    /// Number of server processes that join the cluster concurrently after bootstrap.
    pub joiners: usize,
    /// Number of cluster members (nodes) that each server process runs.
    pub members: usize,
}

/// The cluster topologies that `peers --layouts` compares, with their labels.
pub const LAYOUTS: [(&str, Topology); 4] = [
    ("3 founders", Topology { initial_members: 3, joiners: 0, members: 1 }),
    ("12 founders", Topology { initial_members: 12, joiners: 0, members: 1 }),
    ("3 hosts of 4", Topology { initial_members: 3, joiners: 0, members: 4 }),
    ("3 founders, 9 joined", Topology { initial_members: 3, joiners: 9, members: 1 }),
];

/// The machine and server versions used in a benchmark session. The version is `None` for a server that was not
/// benchmarked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    /// A description of the machine's CPUs, memory and file system.
    pub machine: String,
    /// A description of the disk's raw fdatasync rate and latency.
    pub disk: String,
    /// The output of `kv-server --version`, which includes the commit, followed by any extra server flags.
    pub kv: Option<String>,
    /// The `--version` output of the baseline kv-server, followed by any extra server flags.
    pub baseline: Option<String>,
    /// The first line of `etcd --version`.
    pub etcd: Option<String>,
    /// The first line of `nats-server --version`.
    pub nats: Option<String>,
    /// The first line of `valkey-server --version`.
    pub redis: Option<String>,
}

/// The values of one metric for one system and workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Series {
    /// The name of the workload that was measured.
    pub workload: String,
    /// The system that was measured.
    pub system: Kind,
    /// The name of the metric, including its unit.
    pub figure: String,
    /// The measured values. Depending on the metric, there is one value per run, a single value for all runs, or one
    /// value per time interval.
    pub runs: Vec<f64>,
}

impl Series {
    /// The value of the `workload` field in failover results, which have no real workload name. The injected fault is
    /// part of each metric's name instead.
    pub const OPERATIONS: &str = "operations";

    /// Creates a series, rounding the values to four decimal places.
    pub fn new(workload: &str, system: Kind, figure: &str, runs: impl IntoIterator<Item = f64>) -> Self {
        let runs = runs.into_iter().map(|value| (value * 1e4).round() / 1e4).collect();
        Self { workload: workload.to_owned(), system, figure: figure.to_owned(), runs }
    }

    /// Checks whether the values are consecutive samples over time, as opposed to one result per run.
    pub fn is_timeline(&self) -> bool {
        [TIMELINE, RATE_TIMELINE, P99_TIMELINE].contains(&self.figure.as_str())
    }
}

/// One line of the JSON results file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Line {
    /// Starts a new benchmark session, and describes its environment.
    Setup(Setup),
    /// One result of the current benchmark session.
    Series(Series),
}

/// The parsed contents of the results file, without superseded results.
#[derive(Debug)]
pub(crate) struct Results {
    /// The machine and server versions of each benchmark session, omitting sessions whose results were all superseded.
    pub(crate) setups: Vec<Setup>,
    pub(crate) series: Vec<Series>,
}

impl Results {
    /// Parses the results file. If several benchmark sessions measured the same workload and system, only the last
    /// session's results are kept.
    ///
    /// # Errors
    /// Fails if a line is invalid, or if a result appears before the first `Setup` line.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut measurements: Vec<(Setup, Vec<Series>)> = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            match serde_json::from_str(line).map_err(|error| format!("line {number}: {error}"))? {
                Line::Setup(setup) => measurements.push((setup, Vec::new())),
                Line::Series(new) => {
                    let ((_, current), earlier) = measurements.split_last_mut().ok_or("the setup must come first")?;
                    for (_, series) in earlier {
                        series.retain(|old| old.workload != new.workload || old.system != new.system);
                    }
                    current.push(new);
                }
            }
        }

        measurements.retain(|(_, series)| !series.is_empty());
        let (setups, series): (_, Vec<_>) = measurements.into_iter().unzip();
        Ok(Self { setups, series: series.concat() })
    }

    /// Returns the per-run values of a metric, or `None` if it was not measured.
    pub(crate) fn runs(&self, workload: &str, system: Kind, figure: &str) -> Option<&[f64]> {
        let is_it =
            |series: &&Series| series.workload == workload && series.system == system && series.figure == figure;
        Some(self.series.iter().find(is_it)?.runs.as_slice())
    }

    /// Returns the median of a metric across its runs, or `None` if it was not measured.
    pub(crate) fn median(&self, workload: &str, system: Kind, figure: &str) -> Option<f64> {
        quantile(self.runs(workload, system, figure)?, 0.5)
    }
}

/// Returns the nearest-rank quantile of `values` for a `share` between 0 and 1, or `None` if `values` is empty.
pub fn quantile(values: &[f64], share: f64) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(((sorted.len() as f64 * share).ceil() as usize).saturating_sub(1)).copied()
}

/// Formats a number with `digits` decimal places, and commas as thousands separators.
pub fn number(value: f64, digits: usize) -> String {
    let mut text = format!("{value:.digits$}");
    let mut at = text.find('.').unwrap_or(text.len());
    while at > 3 + usize::from(value.is_sign_negative()) {
        at -= 3;
        text.insert(at, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_load_replaces_only_its_own_results() {
        let text = r#"{"machine":"first","disk":""}
            {"workload":"a","system":"kv","figure":"x","runs":[1]}
            {"workload":"a","system":"etcd","figure":"x","runs":[2]}
            {"machine":"second","disk":""}
            {"workload":"a","system":"kv","figure":"x","runs":[3]}
            {"machine":"third","disk":""}
            {"workload":"a","system":"kv","figure":"x","runs":[4]}"#;
        let results = Results::parse(text).unwrap();

        assert_eq!(results.median("a", Kind::Kv, "x"), Some(4.0));
        assert_eq!(results.median("a", Kind::Etcd, "x"), Some(2.0));
        let machines: Vec<_> = results.setups.iter().map(|setup| &setup.machine).collect();
        assert_eq!(machines, ["first", "third"]);
    }

    #[test]
    fn numbers_and_quantiles() {
        assert_eq!([number(1_234_567.0, 0), number(-123.0, 1), number(999.96, 1)], ["1,234,567", "-123.0", "1,000.0"]);
        let values: Vec<_> = (1..=200).rev().map(f64::from).collect();
        assert_eq!([0.0, 0.5, 0.99, 1.0].map(|share| quantile(&values, share).unwrap()), [1.0, 100.0, 198.0, 200.0]);
    }
}
