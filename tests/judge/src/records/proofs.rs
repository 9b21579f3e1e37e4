//! Runs of the long commands that have no file of their own: the command, the day, and its last output. `.ci/long`
//! writes them.

use serde::{Deserialize, Serialize};

/// One run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Proof {
    /// The day (UTC), as 2026-11-21.
    pub date: String,
    /// The command, ready to be repeated.
    pub command: String,
    /// The claim that it proves.
    pub what: String,
    /// The summary that it printed.
    pub said: String,
    /// The commit that was run. The oldest records have none.
    pub commit: Option<String>,
    /// Cargo's profile, if the line has a commit.
    pub profile: Option<String>,
}

impl Proof {
    /// Whether the command failed. `.ci/long` begins the summary with this word then.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.said.starts_with("FAILED")
    }
}

/// The last run for each claim, in the order of the file.
pub fn latest(proofs: &[Proof]) -> impl Iterator<Item = &Proof> {
    let is_last = move |(at, proof): &(usize, &Proof)| proofs[at + 1..].iter().all(|later| later.what != proof.what);
    proofs.iter().enumerate().filter(is_last).map(|(_, proof)| proof)
}

/// Reads a file.
///
/// # Errors
/// The first invalid line, with the reason.
pub fn read_all(text: &str) -> Result<Vec<Proof>, String> {
    let lines = text.lines().enumerate();
    lines.map(|(at, line)| serde_json::from_str(line).map_err(|error| format!("line {}: {error}", at + 1))).collect()
}
