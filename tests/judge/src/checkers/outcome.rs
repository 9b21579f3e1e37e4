//! Collects all problems that a run found, both in its history and elsewhere. The exit status, the final summary and
//! the report page are derived from them.

use std::fmt;

use super::{CheckResults, Status, Verdict, text};

/// The outcome of a test run, which passed if there are no problems.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The reasons why the test run did not pass, in the order in which they were found.
    pub problems: Vec<Problem>,
    /// The name, result and summary of each workload whose operations are not recorded in the history.
    pub workloads: Vec<(&'static str, Verdict, String)>,
}

/// A reason why a test run did not pass.
#[derive(Clone, Debug)]
pub struct Problem {
    /// The kind of problem, which determines its severity.
    pub kind: Kind,
    /// A human-readable description of the problem.
    pub what: String,
    /// The operations that demonstrate the problem, formatted for a terminal. The HTML report doesn't use this text,
    /// because it draws the operations.
    pub evidence: Option<String>,
}

/// The kinds of problems that a test run can have, in increasing order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The user-supplied command under test succeeded, but no fault was injected while it ran.
    NotTested,
    /// A guarantee could not be checked.
    Undecided,
    /// The cluster missed a deadline, but the test machine was overloaded, so the result is inconclusive.
    Slow,
    /// The test run could not be carried out as requested, for example because too few faults were injected or the
    /// report could not be written.
    Incomplete,
    /// A command supplied by the user failed.
    Application,
    /// The store violated a guarantee.
    Violation,
}

impl Outcome {
    /// Records a problem of the given kind, described by `what`.
    pub fn add(&mut self, kind: Kind, what: String) {
        self.problems.push(Problem { kind, what, evidence: None });
    }

    /// Records a problem for each violated or undecided guarantee in `results`, or if the history had nothing to check.
    pub fn add_history(&mut self, results: &CheckResults) {
        for finding in &results.findings {
            let description = finding.guarantee.description();
            match &finding.status {
                Status::Violated(violated) => {
                    let evidence = Some(text::violation(violated));
                    self.problems.push(Problem { kind: Kind::Violation, what: description.to_owned(), evidence });
                }
                Status::Undecided(why) => self.add(Kind::Undecided, format!("{description}: {why}")),
                Status::Held(_) | Status::NotApplicable(_) => {}
            }
        }

        if self.worst() < Some(Kind::Undecided) && results.verdict() != Verdict::Ok {
            self.add(Kind::Undecided, "the history has nothing to check".to_owned());
        }
    }

    /// Returns the most severe kind of problem, which determines the overall result, or `None` if the run passed.
    #[must_use]
    pub fn worst(&self) -> Option<Kind> {
        self.problems.iter().map(|problem| problem.kind).max()
    }

    /// Returns the number of problems of the given kind.
    #[must_use]
    pub fn count(&self, kind: Kind) -> usize {
        self.problems.iter().filter(|problem| problem.kind == kind).count()
    }

    /// Returns a one-sentence summary of the run's outcome.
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
    /// Returns the label printed before a problem of this kind. Scripts search for these labels.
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
