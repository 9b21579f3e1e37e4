//! The raw results of measurements, and the file that keeps them.
//!
//! The file has one JSON object on each line: first the [`Setup`], then each command with its [`Series`] behind it.

use serde::{Deserialize, Serialize};

use crate::kind::Kind;

/// Operations that succeeded, per second.
pub const PER_SECOND: &str = "PER SECOND";
/// The median latency.
pub const P50: &str = "P50 ms";
/// The 99th percentile of the latency.
pub const P99: &str = "P99 ms";
/// The servers' CPU time for an operation.
pub const CPU: &str = "CPU us/op";
/// Operations that failed.
pub const ERRORS: &str = "ERRORS";
/// All figures of a run of puts or gets, each with the number of digits to print behind its point.
pub const FIGURES: [(&str, usize); 7] =
    [(PER_SECOND, 0), (P50, 3), (P99, 3), (CPU, 2), ("OPS/CPU-s", 0), ("WAITS/op", 3), (ERRORS, 0)];

/// The mean number of members with which one shares a shard.
pub const PARTNERS: &str = "partners";
/// The cores that the load generator keeps busy.
pub const GENERATOR_CORES: &str = "cores of the generator";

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

/// The clusters of `--layouts`. Their names stand for the workload.
pub const LAYOUTS: [(&str, Shape); 4] = [
    ("3 founders", Shape { founders: 3, joiners: 0, members: 1 }),
    ("12 founders", Shape { founders: 12, joiners: 0, members: 1 }),
    ("3 hosts of 4", Shape { founders: 3, joiners: 0, members: 4 }),
    ("3 founders, 9 joined", Shape { founders: 3, joiners: 9, members: 1 }),
];

/// What was measured, and where.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Setup {
    /// CPUs, memory and file system.
    pub machine: String,
    /// The speed of the disk alone.
    pub disk: String,
    /// What `kv-server --version` prints. It names the commit.
    pub kv: String,
    /// The same of etcd.
    pub etcd: String,
    /// The same of Redis.
    pub redis: String,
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
    /// The workload of the figures of `--bounds`, whose own names say what was done.
    pub const OPERATIONS: &str = "operations";

    /// A series. It keeps three digits behind the point.
    pub fn new(workload: &str, system: Kind, figure: &str, runs: impl IntoIterator<Item = f64>) -> Self {
        let runs = runs.into_iter().map(|value| (value * 1e3).round() / 1e3).collect();
        Self { workload: workload.to_owned(), system, figure: figure.to_owned(), runs }
    }
}

/// A line of the file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Line {
    /// The first line.
    Setup(Setup),
    /// The beginning of a step.
    Command {
        /// The arguments of `peers` that gave the series which follow.
        command: String,
    },
    /// A result.
    Series(Series),
}

/// The contents of the file.
#[derive(Debug)]
pub(crate) struct Results {
    pub(crate) setup: Setup,
    pub(crate) commands: Vec<String>,
    pub(crate) series: Vec<Series>,
}

impl Results {
    /// Parses the file.
    ///
    /// # Errors
    /// If a line is invalid, or none has the setup.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut setup = None;
        let mut commands = Vec::new();
        let mut series = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            match serde_json::from_str(line).map_err(|error| format!("line {number}: {error}"))? {
                Line::Setup(found) => setup = Some(found),
                Line::Command { command } => commands.push(command),
                Line::Series(found) => series.push(found),
            }
        }
        Ok(Self { setup: setup.ok_or("no line has the setup")?, commands, series })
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
    fn numbers_and_quantiles() {
        assert_eq!([number(1_234_567.0, 0), number(-123.0, 1), number(999.96, 1)], ["1,234,567", "-123.0", "1,000.0"]);
        let values: Vec<_> = (1..=200).rev().map(f64::from).collect();
        assert_eq!([0.0, 0.5, 0.99, 1.0].map(|share| quantile(&values, share).unwrap()), [1.0, 100.0, 198.0, 200.0]);
    }
}
