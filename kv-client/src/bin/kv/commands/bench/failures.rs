//! The failed operations of a whole benchmark.
//!
//! A measurement has only those that ended within it. That leaves out the warm-up, and the operations that were still
//! waiting for their timeout at its end.

use std::collections::BTreeMap;

use crate::output::exit::Exit;

/// The number of failures for each kind and outcome, by names such as `Timeout, outcome unknown`.
#[derive(Debug, Default)]
pub(super) struct Failures(pub(super) BTreeMap<String, u64>);

impl Failures {
    /// Lists them on standard error, which people see even if a script takes the report.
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

    /// Fails if any operation has failed. Like other commands, it exits with 8 if a write may have happened.
    pub(super) fn check(&self) -> Result<(), Exit> {
        if self.0.is_empty() {
            return Ok(());
        }
        Err(Exit::Status(if self.has_unknown_outcome() { 8 } else { 1 }, None))
    }

    fn has_unknown_outcome(&self) -> bool {
        self.0.keys().any(|name| name.ends_with("outcome unknown"))
    }
}
