//! Reports the result for one kind of attack: a table row, a JSON line, and any violated requirements.

use std::{collections::BTreeMap, fs::File, io::Write, path::Path};

use serde::Serialize;

use crate::attacker::Tally;

/// Factor by which the honest clients' p99 latency may grow under attack. See also `P99_FLOOR_MS`.
const P99_GROWTH_FACTOR: f64 = 2.0;
/// Increase in p99 latency that is always tolerated under attack, in milliseconds, even if latency grows by more than
/// `P99_GROWTH_FACTOR`.
///
/// Some delay is unavoidable, because the attackers, the clients and the cluster share two cores. A process may have to
/// wait for another's time slice (about 3 ms), or be interrupted while the kernel handles the attackers' packets.
const P99_FLOOR_MS: f64 = 2.0;
/// Maximum growth of the attacked node's resident memory. The node allows 256 MiB for responses that clients haven't
/// read, and each of 10,000 connections takes about 20 KiB including buffers.
const RESIDENT_GROWTH_MAX_BYTES: u64 = 512 * MIB;
/// Maximum number of files that a node may have open after an attack, beyond those it had before. Some slack is needed
/// because WAL segments, checkpoints and well-behaved clients also change the count.
const FILES_LEFT_MAX: u64 = 24;
const MIB: u64 = 1024 * 1024;

/// The result for one kind of attack. It is serialized as one JSON line in the `--out` file.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Line {
    /// The name of the kind of attack, as passed to `--kind`.
    pub(crate) kind: String,
    /// The version of kv that the test was built from.
    pub(crate) version: &'static str,
    /// The seed that the run used for all random choices.
    pub(crate) seed: u64,
    /// Number of rounds. Each has a baseline window and an attack window of `secs` seconds.
    pub(crate) rounds: u32,
    pub(crate) secs: u64,
    /// Operations per second issued by the client that measures latency.
    pub(crate) rate: u32,
    /// Baseline measurements, taken while no attack was running.
    pub(crate) quiet: PhaseStats,
    /// Measurements taken while the attack was running.
    pub(crate) attacked: PhaseStats,
    /// Resident memory of the attacked node before the attack, in bytes. `resident_peak_bytes` is the peak during the
    /// attack.
    pub(crate) resident_before_bytes: u64,
    pub(crate) resident_peak_bytes: u64,
    /// Number of files that the attacked node had open before the attack.
    ///
    /// `files_peak` is the peak count, and `files_after` is the count after the last round. `files_back_secs` is the
    /// longest time that the count took to drop back to about the initial value.
    pub(crate) files_before: u64,
    pub(crate) files_peak: u64,
    pub(crate) files_after: u64,
    pub(crate) files_back_secs: f64,
    /// Number of elections, measured as the total increase in the Raft terms of all shards.
    pub(crate) elections: u64,
    /// Average CPU usage of the attacker process, in cores.
    pub(crate) attacker_cores: f64,
    /// The attackers' connection and traffic counters, totalled over all rounds.
    pub(crate) attackers: Tally,
    /// A message for each requirement that was violated.
    pub(crate) broken: Vec<String>,
}

/// Statistics for all the measurement windows of one phase: either the baseline or the attack.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct PhaseStats {
    /// Number of successful calls. Three related fields count problems:
    ///
    /// * `errors`: failed calls, by error name.
    /// * `not_found`: gets that didn't find their key.
    /// * `waiting`: calls that were due but had not started yet.
    pub(crate) operations: u64,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) not_found: u64,
    pub(crate) waiting: u64,
    /// Latency of puts, measured from the time at which each call was scheduled to start. The `get` field is measured
    /// the same way.
    pub(crate) put: Latency,
    pub(crate) get: Latency,
    /// The p99 latency of each measurement window, in milliseconds.
    pub(crate) rounds_p99_ms: Vec<f64>,
    /// Number of short-lived clients (newcomers) that were served. `newcomer_p50_ms` and `newcomer_worst_ms` are their
    /// median and maximum latency. `newcomers_failed` lists the errors of the clients that were not served.
    pub(crate) newcomers: u64,
    pub(crate) newcomers_failed: Vec<String>,
    pub(crate) newcomer_p50_ms: f64,
    pub(crate) newcomer_worst_ms: f64,
    /// Average CPU usage of the attacked node, in cores.
    pub(crate) node_cores: f64,
}

/// Median, p99 and maximum latency of successful calls.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) worst_ms: f64,
}

impl Line {
    /// Checks whether the cluster withstood the attack, and adds any violations to `broken`. If `judges_times` is
    /// false, skips the checks that can fail on a busy machine: timeouts of new clients, leader elections and p99
    /// latency.
    pub(crate) fn judge(&mut self, judges_times: bool) {
        let mut broken = Vec::new();
        let attacked = &self.attacked;

        if !attacked.errors.is_empty() {
            broken.push(format!("honest calls failed: {:?}", attacked.errors));
        }
        if attacked.not_found > 0 {
            broken.push(format!("{} keys that exist were not found", attacked.not_found));
        }
        if judges_times && let Some(first) = attacked.newcomers_failed.first() {
            broken.push(format!("{} who came anew were not served, first: {first}", attacked.newcomers_failed.len()));
        }
        if attacked.operations == 0 || attacked.newcomers == 0 {
            broken.push("nobody was served".to_owned());
        }

        for (name, quiet, under) in [("put", self.quiet.put, attacked.put), ("get", self.quiet.get, attacked.get)] {
            let bound_ms = (quiet.p99_ms * P99_GROWTH_FACTOR).max(quiet.p99_ms + P99_FLOOR_MS);
            if judges_times && under.p99_ms > bound_ms {
                broken.push(format!("{name} p99 {:.1} ms, {:.1} ms without the attack", under.p99_ms, quiet.p99_ms));
            }
        }

        let growth = self.resident_peak_bytes.saturating_sub(self.resident_before_bytes);
        if growth > RESIDENT_GROWTH_MAX_BYTES {
            broken.push(format!("the node's memory grew by {} MiB", growth / MIB));
        }
        if !files_are_back(self.files_before, self.files_after) {
            broken.push(format!("{} files stay open of {}", self.files_after, self.files_peak));
        }
        if judges_times && self.elections > 0 {
            broken.push(format!("{} elections", self.elections));
        }

        self.broken.extend(broken);
    }

    /// Appends this result to the file at `path` as one line of JSON.
    pub(crate) fn append(&self, path: &Path) -> Result<(), String> {
        let line = serde_json::to_string(self).map_err(|error| error.to_string())?;
        let written =
            File::options().create(true).append(true).open(path).and_then(|mut file| writeln!(file, "{line}"));
        written.map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Prints this result as a table row, followed by any violations.
    pub(crate) fn print(&self) {
        let quiet = &self.quiet;
        let attacked = &self.attacked;
        println!(
            "{:<18} {:>5.1} {:>6.1}  {:>5.1} {:>6.1}  {:>5.0} {:>6.0}  {:>6}  {:>4} {:>5}  {:>5} {:>6} {:>5}  {:>4.2} {:>5.2} {:>5.2}  {:>6} {:>7}  {}",
            self.kind,
            quiet.put.p99_ms,
            attacked.put.p99_ms,
            quiet.get.p99_ms,
            attacked.get.p99_ms,
            quiet.newcomer_worst_ms,
            attacked.newcomer_worst_ms,
            attacked.errors.values().sum::<u64>() + attacked.newcomers_failed.len() as u64,
            self.resident_before_bytes / MIB,
            self.resident_peak_bytes / MIB,
            self.files_before,
            self.files_peak,
            self.files_after,
            quiet.node_cores,
            attacked.node_cores,
            self.attacker_cores,
            self.attackers.open_max,
            self.attackers.ended,
            if self.broken.is_empty() { "held" } else { "BROKEN" },
        );
        for broken in &self.broken {
            println!("  VIOLATION {broken}");
        }
    }
}

/// Returns whether the node's open file count is back near its baseline, which means that it closed the attackers'
/// connections.
pub(crate) fn files_are_back(before: u64, now: u64) -> bool {
    now <= before + FILES_LEFT_MAX
}

/// Prints the header rows of the results table.
pub(crate) fn print_head() {
    println!(
        "{:<18} {:>12}  {:>12}  {:>12}  {:>6}  {:>10}  {:>18}  {:>16}  {:>14}",
        "", "put p99 ms", "get p99 ms", "new, worst ms", "", "RSS MiB", "files", "cores", "connections"
    );
    println!(
        "{:<18} {:>5} {:>6}  {:>5} {:>6}  {:>5} {:>7} {:>6}  {:>4} {:>5}  {:>5} {:>6} {:>5}  {:>4} {:>5} {:>5}  {:>6} {:>7}",
        "attack",
        "quiet",
        "under",
        "quiet",
        "under",
        "quiet",
        "under",
        "errors",
        "from",
        "to",
        "from",
        "most",
        "end",
        "node",
        "under",
        "attkr",
        "open",
        "ended"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line() -> Line {
        let half = |p99_ms| PhaseStats {
            operations: 100,
            newcomers: 5,
            put: Latency { p50_ms: 1.0, p99_ms, worst_ms: 9.0 },
            ..PhaseStats::default()
        };
        Line {
            kind: "idle".to_owned(),
            version: "",
            seed: 1,
            rounds: 1,
            secs: 1,
            rate: 1,
            quiet: half(3.0),
            attacked: half(6.0),
            resident_before_bytes: 0,
            resident_peak_bytes: 0,
            files_before: 50,
            files_peak: 10_000,
            files_after: 60,
            files_back_secs: 0.0,
            elections: 0,
            attacker_cores: 0.0,
            attackers: Tally::default(),
            broken: Vec::new(),
        }
    }

    #[test]
    fn violated_requirements_are_reported() {
        let broken = |change: fn(&mut Line), judges_times| {
            let mut line = line();
            change(&mut line);
            line.judge(judges_times);
            line.broken.len()
        };
        assert_eq!(broken(|_| {}, true), 0);
        assert_eq!(broken(|line| line.attacked.put.p99_ms = 6.1, true), 1);
        assert_eq!(broken(|line| line.attacked.put.p99_ms = 6.1, false), 0);
        assert_eq!(broken(|line| line.quiet.put.p99_ms = 1.0, true), 1);
        assert_eq!(broken(|line| line.attacked.not_found = 1, true), 1);
        assert_eq!(broken(|line| line.attacked.newcomers = 0, true), 1);
        assert_eq!(broken(|line| line.attacked.newcomers_failed = vec!["x".to_owned()], true), 1);
        assert_eq!(broken(|line| line.attacked.errors = [("x".to_owned(), 1)].into(), true), 1);
        assert_eq!(broken(|line| line.resident_peak_bytes = 1 << 30, true), 1);
        assert_eq!(broken(|line| line.files_after = 100, true), 1);
        assert_eq!(broken(|line| line.elections = 1, true), 1);
        assert_eq!(broken(|line| line.elections = 1, false), 0);
    }
}
