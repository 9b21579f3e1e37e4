//! The history checks shared by simulations and runs on real processes: linearizability and the order of revisions.

pub mod linearizability;
pub mod revisions;

use crate::history::Moment;

/// A violation of a checked property.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the violated property, such as `linearizability`.
    pub property: &'static str,
    /// A human-readable description of the violation.
    pub what: String,
    /// The point in the history at which the violation was detected.
    pub at: Moment,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} does not hold at event {}: {}", self.property, self.at, self.what)
    }
}

impl std::error::Error for Violation {}
