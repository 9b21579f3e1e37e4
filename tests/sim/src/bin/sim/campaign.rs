//! Campaigns: long series of runs whose totals are kept in a committed file. It says how much was ever simulated, with
//! which faults, and which seeds failed.
//!
//! A campaign is one line: its first and last seed, the simulated hours, the failed runs, and the faults by kind. Lines
//! are appended and never change once their campaign is over, so that two branches merge. An interrupted campaign has
//! its line as of its last full hundred runs, and the next one begins after the last seed of all. Two processes must
//! not write to the same file at once; `--jobs 2` uses two cores.

use std::{
    collections::BTreeMap,
    fmt::Write,
    path::{Path, PathBuf},
};

use kv_judge::records::simulated;
use kv_sim::simulator::report::Report;

/// The first seed of the first campaign, far from those that people try by hand.
const SEED_FIRST: u64 = 1_000_000;

/// The file is updated after so many runs.
const RUNS_BETWEEN_WRITES: u64 = 100;

/// A running campaign.
pub(crate) struct Campaign {
    path: PathBuf,
    /// The lines of the file without that of this campaign.
    before: Vec<String>,
    /// The simulated hours of these lines.
    hours_before: f64,
    first: u64,
    last: u64,
    micros: u64,
    failed: Vec<u64>,
    faults: BTreeMap<&'static str, u64>,
}

impl Campaign {
    /// Begins a campaign after those in the file.
    ///
    /// # Errors
    /// If the file can't be read, or a line in it does not describe a campaign; with a description.
    pub(crate) fn begin(path: &Path) -> Result<Self, String> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => HEAD.to_owned(),
            other => other.map_err(|error| format!("{}: {error}", path.display()))?,
        };
        let earlier = simulated::Campaign::read_all(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        let first = earlier.iter().map(|campaign| campaign.last + 1).fold(SEED_FIRST, u64::max);
        let before: Vec<String> = text.lines().map(str::to_owned).collect();
        let hours_before = earlier.iter().map(|campaign| campaign.hours).sum();
        let path = path.to_owned();
        Ok(Self {
            path,
            before,
            hours_before,
            first,
            last: first,
            micros: 0,
            failed: Vec::new(),
            faults: BTreeMap::new(),
        })
    }

    /// The campaign's first seed.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Adds a run.
    ///
    /// # Errors
    /// If the file can't be written; with a description.
    pub(crate) fn add(&mut self, report: &Report) -> Result<(), String> {
        self.last = report.plan.seed;
        self.micros += report.simulated_micros;
        if report.failure.is_some() {
            self.failed.push(report.plan.seed);
        }
        for (name, count) in report.counts.faults() {
            *self.faults.entry(name).or_default() += count;
        }
        if (self.last + 1 - self.first).is_multiple_of(RUNS_BETWEEN_WRITES) { self.write() } else { Ok(()) }
    }

    /// Updates the file.
    ///
    /// # Errors
    /// If the file can't be written; with a description.
    pub(crate) fn write(&self) -> Result<(), String> {
        let mut text = self.before.join("\n") + "\n";
        if self.micros > 0 {
            let _ = writeln!(text, "{}", self.line());
        }
        let aside = self.path.with_extension("new");
        let written = std::fs::write(&aside, text).and_then(|()| std::fs::rename(&aside, &self.path));
        written.map_err(|error| format!("{}: {error}", self.path.display()))
    }

    /// The total of the file, including this campaign, in a sentence.
    pub(crate) fn total(&self) -> String {
        let hours = self.hours_before + self.micros as f64 / 3_600e6;
        format!("{} tells of {:.1} simulated days", self.path.display(), hours / 24.0)
    }

    fn line(&self) -> String {
        let mut line = format!("seeds {}..{} hours {:.2}", self.first, self.last, self.micros as f64 / 3_600e6);
        let _ = write!(line, " failed {}", self.failed.len());
        for seed in &self.failed {
            let _ = write!(line, " ({seed})");
        }
        for (name, count) in &self.faults {
            let _ = write!(line, " {name} {count}");
        }
        line
    }
}

/// The first line of a new file.
const HEAD: &str = "# What was simulated: a line a campaign, written by `sim --campaign`. Seeds of different lines mean what the simulator \
                    was then.";
