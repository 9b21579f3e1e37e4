//! The ways in which transactions fail to be strictly serializable, by the names that Adya and Elle gave them.

use crate::{checkers::cycles::Dependency, history::transactions::Transaction};

/// Transactions that no serial order explains.
#[derive(Clone, Debug)]
pub struct Anomaly {
    /// Its class.
    pub class: Class,
    /// The transactions that prove it.
    pub transactions: Vec<Transaction>,
    /// If they form a cycle: why each precedes the next, and the last the first.
    pub cycle: Vec<Dependency>,
    /// The proof. A cycle has one sentence for each dependency.
    pub explanation: Vec<String>,
}

/// A class of anomalies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A cycle of writes.
    G0,
    /// An aborted read.
    G1a,
    /// An intermediate read.
    G1b,
    /// A cycle of writes and reads.
    G1c,
    /// A cycle with one anti-dependency.
    GSingle,
    /// A cycle with several anti-dependencies.
    G2,
    /// An element is twice in a list.
    Duplicate,
    /// Two transactions disagree on the order of a list.
    IncompatibleOrder,
    /// A transaction contradicts itself.
    Internal,
    /// Nobody appended an element that was read.
    Garbage,
}

impl Class {
    pub(super) fn of_cycle(cycle: &[Dependency]) -> Self {
        match cycle.iter().filter(|dependency| **dependency == Dependency::ReadWrite).count() {
            0 if cycle.contains(&Dependency::WriteRead) => Self::G1c,
            0 => Self::G0,
            1 => Self::GSingle,
            _ => Self::G2,
        }
    }

    fn name_and_meaning(self) -> (&'static str, &'static str) {
        match self {
            Self::G0 => ("G0", "writes took effect in an impossible order"),
            Self::G1a => ("G1a", "a write of a failed transaction was read"),
            Self::G1b => ("G1b", "a state in the middle of a transaction was read"),
            Self::G1c => ("G1c", "a transaction read a write that must come after it"),
            Self::GSingle => ("G-single", "a transaction missed a write that must come before it"),
            Self::G2 => ("G2", "transactions missed each other's writes"),
            Self::Duplicate => ("duplicate-elements", "an append took effect twice"),
            Self::IncompatibleOrder => ("incompatible-order", "transactions disagree on the order of a list"),
            Self::Internal => ("internal", "a read contradicts its own transaction"),
            Self::Garbage => ("garbage-read", "an element was read that nobody wrote"),
        }
    }
}

impl Anomaly {
    /// Its usual name, such as `G-single-realtime`.
    #[must_use]
    pub fn name(&self) -> String {
        let suffix = if self.cycle.contains(&Dependency::RealTime) { "-realtime" } else { "" };
        format!("{}{suffix}", self.class.name_and_meaning().0)
    }

    /// Its name and what that means.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("{}: {}", self.name(), self.class.name_and_meaning().1)
    }
}
