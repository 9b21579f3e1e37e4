//! Simulation campaigns: long series of runs whose totals are kept in a committed file. The file shows how much has
//! been simulated overall, with which faults, and which seeds failed.
//!
//! Each campaign is one line with its first and last seed, the simulated hours, the failed runs, and the fault counts
//! by kind. Lines are appended and never change after their campaign finishes, so that branches can be merged. An
//! interrupted campaign's line covers its last full hundred runs, and the next campaign starts after the highest seed
//! in the file. Two processes must not write to the same file concurrently. To use two cores, pass `--jobs 2`.

use std::{
    collections::BTreeMap,
    fmt::Write,
    path::{Path, PathBuf},
};

use kv_judge::records::simulated;
use kv_sim::simulator::report::Report;

/// The first seed of the first simulation campaign (a long, recorded series of runs). It is far above the seeds that
/// developers try by hand.
const SEED_FIRST: u64 = 1_000_000;

/// Number of runs between updates of the campaign file.
const RUNS_BETWEEN_WRITES: u64 = 100;

/// A simulation campaign in progress: a long series of runs whose totals are recorded in a file.
pub(crate) struct Campaign {
    path: PathBuf,
    /// The lines that the campaign file contained before this simulation campaign started.
    before: Vec<String>,
    /// Total simulated hours of the earlier simulation campaigns that are recorded in the campaign file.
    hours_before: f64,
    first: u64,
    last: u64,
    micros: u64,
    failed: Vec<u64>,
    faults: BTreeMap<&'static str, u64>,
}

impl Campaign {
    /// Starts a campaign whose seeds follow those already recorded in the file at `path`.
    ///
    /// # Errors
    /// Returns an error message if the file can't be read or contains a malformed line.
    pub(crate) fn begin(path: &Path) -> Result<Self, String> {
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => HEADER.to_owned(),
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

    /// Returns the campaign's first seed.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Adds a run to the campaign's totals, and periodically updates the campaign file.
    ///
    /// # Errors
    /// Returns an error message if the file can't be written.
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

    /// Atomically rewrites the campaign file with the current totals.
    ///
    /// # Errors
    /// Returns an error message if the file can't be written.
    pub(crate) fn write(&self) -> Result<(), String> {
        let mut text = self.before.join("\n") + "\n";
        if self.micros > 0 {
            let _ = writeln!(text, "{}", self.line());
        }
        let aside = self.path.with_extension("new");
        let written = std::fs::write(&aside, text).and_then(|()| std::fs::rename(&aside, &self.path));
        written.map_err(|error| format!("{}: {error}", self.path.display()))
    }

    /// Returns a sentence that states the total simulated time in the campaign file, including this campaign.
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

/// The header comment of a new campaign file.
const HEADER: &str = "# What was simulated: a line a campaign, written by `sim --campaign`. Seeds of different lines mean what the simulator \
                    was then.";
