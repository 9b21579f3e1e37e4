//! The anomalies that violate strict serializability, using the names that Adya and Elle gave them.

use crate::{checkers::cycles::Dependency, history::transactions::Transaction};

/// A set of transactions that no serial order can explain.
#[derive(Clone, Debug)]
pub struct Anomaly {
    /// The class of the anomaly, such as G1a or G2.
    pub class: Class,
    /// The transactions that demonstrate the anomaly.
    pub transactions: Vec<Transaction>,
    /// If the transactions form a cycle, the dependency from each to the next, and from the last back to the first.
    /// Otherwise empty.
    pub cycle: Vec<Dependency>,
    /// A human-readable explanation of the anomaly. For a cycle, there is one sentence per dependency.
    pub explanation: Vec<String>,
}

/// A class of transaction isolation anomalies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A write cycle: a cycle of write-write dependencies.
    G0,
    /// An aborted read: a transaction read a write of a failed transaction.
    G1a,
    /// An intermediate read: a transaction observed only part of another transaction's writes to a key.
    G1b,
    /// Circular information flow: a cycle of write-write and write-read dependencies.
    G1c,
    /// A dependency cycle with exactly one anti-dependency (read-write edge).
    GSingle,
    /// A dependency cycle with more than one anti-dependency (read-write edge).
    G2,
    /// The same element appears twice in a list.
    Duplicate,
    /// Two transactions disagree on the order of a list's elements.
    IncompatibleOrder,
    /// A read is inconsistent with the appends of its own transaction.
    Internal,
    /// A read returned an element that no transaction appended.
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
    /// Returns the anomaly's conventional name, such as `G-single-realtime`.
    #[must_use]
    pub fn name(&self) -> String {
        let suffix = if self.cycle.contains(&Dependency::RealTime) { "-realtime" } else { "" };
        format!("{}{suffix}", self.class.name_and_meaning().0)
    }

    /// Returns the anomaly's conventional name, followed by a short explanation.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("{}: {}", self.name(), self.class.name_and_meaning().1)
    }
}
