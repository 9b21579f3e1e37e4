//! Transactions that append to lists and read them.
//!
//! No element is appended to a key twice. So one read of a list reveals who wrote it, and in which order.

use std::fmt;

use super::{End, Moment, Name};

/// A longer list is shown by its last elements.
const ELEMENTS_SHOWN_MAX: usize = 8;

/// One transaction of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// Its number.
    pub id: u64,
    /// The line of its call, if it is from a history of Jepsen.
    pub line: Option<usize>,
    /// The client that called.
    pub client: u64,
    /// The moment of the call.
    pub invoked: Moment,
    /// The moment and kind of the answer; `None` if no answer came.
    pub completed: Option<(Moment, End)>,
    /// What it does, in order.
    pub steps: Vec<Step>,
}

/// A part of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds an element to the end of a key's list.
    Append(Name, Element),
    /// Reads a key's list. The list counts only if the transaction ended with [`End::Ok`].
    Read(Name, Vec<Element>),
}

/// An element of a list. Nearly all are numbers, which need no allocation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Element {
    /// A whole number.
    Number(i64),
    /// Anything else.
    Text(Name),
}

impl Transaction {
    /// How it ended. Without an answer, the outcome is unknown.
    #[must_use]
    pub fn end(&self) -> End {
        self.completed.map_or(End::Info, |(_, end)| end)
    }

    /// Takes the steps of a successful answer, which have the lists that were read.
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

    /// Its name, its origin and its outcome.
    #[must_use]
    pub fn heading(&self) -> String {
        let origin = match self.line {
            Some(line) => format!("line {line}"),
            None => format!("client {} at {:.3} s", self.client, self.invoked.micros as f64 / 1e6),
        };
        let outcome = match self.end() {
            End::Ok => "committed",
            End::Fail => "failed",
            End::Info => "outcome unknown",
        };
        format!("T{} ({origin}, {outcome})", self.id)
    }

    /// Its steps in words.
    #[must_use]
    pub fn describe_steps(&self) -> Vec<String> {
        let words = self.steps.iter().map(|step| match step {
            Step::Append(key, element) => format!("append {element} to {key}"),
            Step::Read(key, list) if self.end() == End::Ok => format!("read {key} = {}", shown(list)),
            Step::Read(key, _) => format!("read {key}"),
        });
        words.collect()
    }
}

impl Step {
    /// The key that is read or written.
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
