//! The checks of a history that simulations and runs on real processes share: linearizability, and the order of revisions.

pub mod linearizability;
pub mod revisions;

use crate::history::Moment;

/// A property that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The property's name, such as `linearizability`.
    pub property: &'static str,
    /// A description of the contradiction.
    pub what: String,
    /// The moment at which it was noticed.
    pub at: Moment,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} does not hold at event {}: {}", self.property, self.at, self.what)
    }
}

impl std::error::Error for Violation {}
