//! All that a run has found, in its history and beside it. The exit status, the last lines and the page come from it.

use std::fmt;

use super::{CheckResults, Status, Verdict, text};

/// The result of a run. It has passed if it has no problem.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// In the order in which they were found.
    pub problems: Vec<Problem>,
    /// The name, verdict and summary of each workload whose calls are not in the history.
    pub workloads: Vec<(&'static str, Verdict, String)>,
}

/// A reason why a run has not passed.
#[derive(Clone, Debug)]
pub struct Problem {
    /// Its kind.
    pub kind: Kind,
    /// The message for the reader.
    pub what: String,
    /// The operations that prove it, for a terminal. A page draws them instead.
    pub evidence: Option<String>,
}

/// The kinds of problems. A later one outweighs an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The user's command succeeded, but met no fault.
    NotTested,
    /// A promise could not be checked.
    Undecided,
    /// The cluster missed a deadline on an overloaded machine.
    Slow,
    /// The run is not the one that was asked for.
    Incomplete,
    /// A command of the user failed.
    Application,
    /// The store broke a promise.
    Violation,
}

impl Outcome {
    /// Adds a problem.
    pub fn add(&mut self, kind: Kind, what: String) {
        self.problems.push(Problem { kind, what, evidence: None });
    }

    /// Adds the problems of a history.
    pub fn add_history(&mut self, judged: &CheckResults) {
        for finding in &judged.findings {
            let promise = finding.guarantee.description();
            match &finding.status {
                Status::Violated(violated) => {
                    let evidence = Some(text::violation(violated));
                    self.problems.push(Problem { kind: Kind::Violation, what: promise.to_owned(), evidence });
                }
                Status::Undecided(why) => self.add(Kind::Undecided, format!("{promise}: {why}")),
                Status::Held(_) | Status::NotApplicable(_) => {}
            }
        }

        if self.worst() < Some(Kind::Undecided) && judged.verdict() != Verdict::Ok {
            self.add(Kind::Undecided, "the history has nothing to check".to_owned());
        }
    }

    /// The kind that decides the verdict; `None` if the run has passed.
    #[must_use]
    pub fn worst(&self) -> Option<Kind> {
        self.problems.iter().map(|problem| problem.kind).max()
    }

    /// The number of problems of a kind.
    #[must_use]
    pub fn count(&self, kind: Kind) -> usize {
        self.problems.iter().filter(|problem| problem.kind == kind).count()
    }

    /// The verdict in a sentence.
    #[must_use]
    pub fn headline(&self) -> &'static str {
        match self.worst() {
            None => "Every promise was held",
            Some(Kind::NotTested) => "The application was not tested",
            Some(Kind::Undecided) => "Undecided, which is no pass",
            Some(Kind::Slow) => "The machine was too slow for a verdict",
            Some(Kind::Incomplete) => "The run is incomplete, which is no pass",
            Some(Kind::Application) => "The application failed",
            Some(Kind::Violation) => "A promise was broken",
        }
    }
}

impl Kind {
    /// The words before a problem of this kind. Scripts search for them.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::NotTested => "APPLICATION NOT TESTED:",
            Self::Undecided => "UNDECIDED",
            Self::Slow => "TOO SLOW",
            Self::Incomplete => "INCOMPLETE",
            Self::Application => "APPLICATION",
            Self::Violation => "VIOLATION",
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<11} {}", self.kind.label(), self.what)?;
        self.evidence.as_ref().map_or(Ok(()), |evidence| write!(f, "\n{evidence}"))
    }
}
