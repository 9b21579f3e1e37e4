//! Tracks the failed operations of an entire benchmark run.
//!
//! A single measurement includes only the failures that occurred within its window. It misses failures during the
//! warm-up, and operations that had not yet timed out when the window closed.

use std::collections::BTreeMap;

use crate::output::exit::Exit;

/// Failure counts by error kind and outcome, keyed by a label such as `Timeout, outcome unknown`.
#[derive(Debug, Default)]
pub(super) struct Failures(pub(super) BTreeMap<String, u64>);

impl Failures {
    /// Prints the failure counts to standard error, where the user sees them even if a script captures the report.
    pub(super) fn warn(&self) {
        if self.0.is_empty() {
            return;
        }

        eprintln!("kv: failed operations in the whole run: {}", self.0.values().sum::<u64>());
        for (name, count) in &self.0 {
            eprintln!("    {count}  {name}");
        }
        if self.has_unknown_outcome() {
            eprintln!("    A put with an unknown outcome happened once or not at all.");
        }
        eprintln!("    Rates and latencies leave out failed operations. `kv doctor` looks for causes in the cluster.");
    }

    /// Returns an error if any operation failed. As with other commands, the exit code is 8 if a write's outcome is
    /// unknown.
    pub(super) fn check(&self) -> Result<(), Exit> {
        self.0.is_empty().ok_or_else(|| Exit::Status(if self.has_unknown_outcome() { 8 } else { 1 }, None))
    }

    fn has_unknown_outcome(&self) -> bool {
        self.0.keys().any(|name| name.ends_with("outcome unknown"))
    }
}
