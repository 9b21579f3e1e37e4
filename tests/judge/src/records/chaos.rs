//! Records of chaos runs on real processes. Each line is a JSON object with one run's settings and results.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The settings and results of one chaos run, stored as one line in `chaos.jsonl`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChaosRunRecord {
    /// The date of the run in UTC, for example 2026-11-21.
    pub date: String,
    /// The version of the server under test.
    pub version: String,
    /// The seed used to generate the faults.
    pub seed: u64,
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// Whether each node ran in its own network namespace.
    pub namespaces: bool,
    /// The names of the enabled nemeses (fault injectors).
    pub nemeses: Vec<String>,
    /// The workloads that the clients ran.
    pub workload: String,
    /// Duration of the fault injection phase, in seconds.
    pub secs: u64,
    /// Number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Number of client operations in the run.
    pub operations: u64,
    /// Failover times in milliseconds. The test kills the node that leads the most shards, and for each of those shards
    /// measures the time from the kill to the first write.
    pub failover_ms: Vec<u64>,
    /// The guarantees that the run violated.
    pub violations: Vec<String>,
}

/// Parses a file of chaos run records, one per line.
///
/// # Errors
/// Returns the number of the first invalid line, and the reason it is invalid.
pub fn read_all(text: &str) -> Result<Vec<ChaosRunRecord>, String> {
    let lines = text.lines().enumerate();
    lines.map(|(at, line)| serde_json::from_str(line).map_err(|error| format!("line {}: {error}", at + 1))).collect()
}

/// Totals over a set of chaos runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    /// Number of runs included in the totals.
    pub runs: u64,
    /// Total duration of fault injection, in seconds.
    pub secs: u64,
    /// Total number of client operations.
    pub operations: u64,
    /// Total number of injected faults, by kind.
    pub faults: BTreeMap<String, u64>,
    /// Number of runs that violated at least one guarantee.
    pub violated: u64,
}

impl Sum {
    /// Computes the totals of the given runs.
    pub fn of<'a>(lines: impl IntoIterator<Item = &'a ChaosRunRecord>) -> Self {
        let mut sum = Self::default();
        for line in lines {
            sum.runs += 1;
            sum.secs += line.secs;
            sum.operations += line.operations;
            sum.violated += u64::from(!line.violations.is_empty());
            for (name, count) in &line.faults {
                *sum.faults.entry(name.clone()).or_default() += count;
            }
        }
        sum
    }

    /// Returns the total number of injected faults across all kinds.
    #[must_use]
    pub fn faults_of_all_kinds(&self) -> u64 {
        self.faults.values().sum()
    }
}
