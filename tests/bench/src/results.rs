//! The raw results of measurements, and the file that keeps them.
//!
//! The file has one JSON object on each line: the [`Setup`] of a measurement, and then its [`Series`]. Another
//! measurement can be appended. It replaces the earlier results of the loads and systems that it has repeated.

use serde::{Deserialize, Serialize};

use crate::{fault::TIMELINE, kind::Kind};

/// Operations that succeeded, per second.
pub const PER_SECOND: &str = "PER SECOND";
/// The median latency.
pub const P50: &str = "P50 ms";
/// The 99th percentile of the latency.
pub const P99: &str = "P99 ms";
/// The 99.9th percentile of the latency.
pub const P999: &str = "P99.9 ms";
/// The highest latency.
pub const LONGEST: &str = "longest ms";
/// The servers' CPU time for an operation.
pub const CPU: &str = "CPU us/op";
/// The same over all rounds together. Unlike a median, it includes compactions that only some rounds have.
pub const MEAN_CPU: &str = "mean CPU us/op";
/// The CPU time of the client library and the load generator for an operation.
pub const CLIENT_CPU: &str = "client's CPU us/op";
/// Operations that failed.
pub const ERRORS: &str = "ERRORS";

/// The throughput over time.
pub const RATE_TIMELINE: &str = "operations of each second";
/// The 99th percentile over time.
pub const P99_TIMELINE: &str = "p99 of each second, ms";

/// The number of keys in the cluster.
pub const KEYS: &str = "keys";
/// The operations of all rounds.
pub const OPERATIONS: &str = "operations";
/// The length of a measured window.
pub const SECONDS: &str = "window s";
/// The time for which the servers stayed busy after a load.
pub const BUSY_AFTER: &str = "busy afterwards s";
/// One node's merges that rewrote a shard, or the rewrites of Valkey's append-only file, in all rounds.
pub const BASE_MERGES: &str = "base merges";

/// The syncs of all nodes' logs for an operation.
pub const SYNCS: &str = "log syncs/op";
/// The reads from checkpoint files for an operation, whether or not the page cache had the bytes.
pub const FILE_READS: &str = "file reads/op";
/// The bytes that one node's checkpoints and merges write for a put.
pub const CHECKPOINT_BYTES: &str = "checkpoint B/put";
/// The bytes that all nodes read from the device for an operation.
pub const DEVICE_BYTES: &str = "B from the device/op";

/// The bytes that system calls read for each byte that a replica stores.
pub const READ: &str = "rchar per byte";
/// The bytes that they write for it.
pub const WRITTEN: &str = "wchar per byte";
/// The peak of the nodes' mean resident memory.
pub const MEMORY: &str = "memory MiB";
/// The peak size of one node's files.
pub const DISK: &str = "disk MiB";

/// The processes of a cluster of kv.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// Those that found it.
    pub founders: usize,
    /// Those that join it then, all at once.
    pub joiners: usize,
    /// The members of each.
    pub members: usize,
}

/// The clusters of `--layouts`.
pub const LAYOUTS: [(&str, Shape); 4] = [
    ("3 founders", Shape { founders: 3, joiners: 0, members: 1 }),
    ("12 founders", Shape { founders: 12, joiners: 0, members: 1 }),
    ("3 hosts of 4", Shape { founders: 3, joiners: 0, members: 4 }),
    ("3 founders, 9 joined", Shape { founders: 3, joiners: 9, members: 1 }),
];

/// The machine and the servers of a measurement. Servers that took no part are `None`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    /// CPUs, memory and file system.
    pub machine: String,
    /// The speed of the disk alone.
    pub disk: String,
    /// The output of `kv-server --version`, which names the commit, and any further flags.
    pub kv: Option<String>,
    /// The same of the baseline.
    pub baseline: Option<String>,
    /// The version of etcd.
    pub etcd: Option<String>,
    /// The version of Valkey.
    pub redis: Option<String>,
}

/// One figure of one system, with its value in each run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Series {
    /// The name of the workload.
    pub workload: String,
    /// The system.
    pub system: Kind,
    /// The name of the figure, with its unit.
    pub figure: String,
    /// The values.
    pub runs: Vec<f64>,
}

impl Series {
    /// The workload of the figures of failover, whose own names say what was done.
    pub const OPERATIONS: &str = "operations";

    /// A series. It keeps four digits behind the point.
    pub fn new(workload: &str, system: Kind, figure: &str, runs: impl IntoIterator<Item = f64>) -> Self {
        let runs = runs.into_iter().map(|value| (value * 1e4).round() / 1e4).collect();
        Self { workload: workload.to_owned(), system, figure: figure.to_owned(), runs }
    }

    /// Whether its values follow one another in time, within a single run.
    pub fn is_timeline(&self) -> bool {
        [TIMELINE, RATE_TIMELINE, P99_TIMELINE].contains(&self.figure.as_str())
    }
}

/// A line of the file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Line {
    /// The beginning of a measurement.
    Setup(Setup),
    /// A result.
    Series(Series),
}

/// The contents of the file.
#[derive(Debug)]
pub(crate) struct Results {
    /// The measurements of which results are left.
    pub(crate) setups: Vec<Setup>,
    pub(crate) series: Vec<Series>,
}

impl Results {
    /// Parses the file.
    ///
    /// # Errors
    /// If a line is invalid, or a result has no setup before it.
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

    /// The value of a figure in each run, if it was measured.
    pub(crate) fn runs(&self, workload: &str, system: Kind, figure: &str) -> Option<&[f64]> {
        let is_it =
            |series: &&Series| series.workload == workload && series.system == system && series.figure == figure;
        Some(self.series.iter().find(is_it)?.runs.as_slice())
    }

    /// The median of a figure's runs, if it was measured.
    pub(crate) fn median(&self, workload: &str, system: Kind, figure: &str) -> Option<f64> {
        quantile(self.runs(workload, system, figure)?, 0.5)
    }
}

/// The least value that this share of all values does not exceed; `None` if there are none.
pub fn quantile(values: &[f64], share: f64) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(((sorted.len() as f64 * share).ceil() as usize).saturating_sub(1)).copied()
}

/// A number with commas between the thousands.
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
