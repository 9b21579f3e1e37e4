//! Transactions for the list-append workload, which append to lists and read them.
//!
//! No element is appended to the same key twice, so a single read of a list reveals which transactions wrote it, and in
//! what order.

use std::fmt;

use super::{Moment, Name, OperationOutcome};

/// Maximum number of list elements to display. Longer lists are shortened to their last elements.
const ELEMENTS_SHOWN_MAX: usize = 8;

/// A client's list-append transaction, as recorded in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The transaction's id within the history.
    pub id: u64,
    /// The line number of the invocation, if the transaction comes from a Jepsen history.
    pub line: Option<usize>,
    /// The id of the client that ran the transaction.
    pub client: u64,
    /// When the client invoked the transaction.
    pub invoked: Moment,
    /// When the transaction completed and with what outcome, or `None` if there was no response.
    pub completed: Option<(Moment, OperationOutcome)>,
    /// The transaction's reads and appends, in order.
    pub steps: Vec<Step>,
}

/// A single read or append within a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Appends an element to a key's list.
    Append(Name, Element),
    /// Reads a key's list. The list is only meaningful if the transaction's outcome is [`OperationOutcome::Ok`].
    Read(Name, Vec<Element>),
}

/// A list element in the list-append workload. Nearly all elements are integers, which need no allocation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Element {
    /// An integer element.
    Number(i64),
    /// Any element that is not an integer.
    Text(Name),
}

impl Transaction {
    /// Returns the transaction's outcome, which is unknown if there was no response.
    #[must_use]
    pub fn outcome(&self) -> OperationOutcome {
        self.completed.map_or(OperationOutcome::Info, |(_, end)| end)
    }

    /// Replaces the transaction's reads and appends with those in its successful response, which include the lists that
    /// were read. Fails if the response has different reads or appends than the invocation.
    pub(super) fn fill(&mut self, answered: Vec<Step>) -> Result<(), String> {
        let is_same = |pair: (&Step, &Step)| match pair {
            (Step::Read(asked, _), Step::Read(answered, _)) => asked == answered,
            (asked, answered) => asked == answered,
        };
        if self.steps.len() != answered.len() || !self.steps.iter().zip(&answered).all(is_same) {
            return Err("expected the answer to have the same reads and appends as its call".into());
        }
        self.steps = answered;
        Ok(())
    }

    /// Returns a heading for reports with the transaction's id, origin and outcome.
    #[must_use]
    pub fn heading(&self) -> String {
        let origin = match self.line {
            Some(line) => format!("line {line}"),
            None => format!("client {} at {:.3} s", self.client, self.invoked.micros as f64 / 1e6),
        };
        let outcome = match self.outcome() {
            OperationOutcome::Ok => "committed",
            OperationOutcome::Fail => "failed",
            OperationOutcome::Info => "outcome unknown",
        };
        format!("T{} ({origin}, {outcome})", self.id)
    }

    /// Returns a human-readable description of each of the transaction's steps.
    #[must_use]
    pub fn describe_steps(&self) -> Vec<String> {
        let words = self.steps.iter().map(|step| match step {
            Step::Append(key, element) => format!("append {element} to {key}"),
            Step::Read(key, list) if self.outcome() == OperationOutcome::Ok => format!("read {key} = {}", shown(list)),
            Step::Read(key, _) => format!("read {key}"),
        });
        words.collect()
    }
}

impl Step {
    /// Returns the key that the step reads or appends to.
    #[must_use]
    pub fn key(&self) -> &Name {
        let (Self::Append(key, _) | Self::Read(key, _)) = self;
        key
    }
}

impl From<&str> for Element {
    fn from(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Text(Name::from_external(text)), Self::Number)
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}

fn shown(list: &[Element]) -> String {
    let hidden = list.len().saturating_sub(ELEMENTS_SHOWN_MAX);
    let elements: Vec<_> = list[hidden..].iter().map(ToString::to_string).collect();
    format!("[{}{}]", if hidden > 0 { "... " } else { "" }, elements.join(" "))
}
