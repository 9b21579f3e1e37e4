//! The result of checking one workload's invariants.

use std::fmt;

use kv_judge::checkers::{
    Verdict,
    outcome::{Kind, Outcome},
};

/// Maximum number of violations for which a finding keeps the details. Any others are only counted.
const SHOWN_MAX: usize = 5;

/// The result of checking one workload: a summary of what it did, and any violations.
#[derive(Clone, Debug)]
pub struct Finding {
    workload: &'static str,
    /// A human-readable summary of how many operations were checked.
    pub(super) summary: String,
    evidence: Vec<String>,
    violations: usize,
    /// The reason why the workload's result is inconclusive, if it is. This is set when one of the workload's kinds of
    /// operation never succeeded.
    pub(super) idle: Option<String>,
    /// The error from the workload's final read, if it failed.
    pub(super) unread: Option<String>,
}

impl Finding {
    pub(super) fn new(workload: &'static str, summary: String) -> Self {
        Self { workload, summary, evidence: Vec::new(), violations: 0, idle: None, unread: None }
    }

    /// Returns the name of the checked workload.
    #[must_use]
    pub fn workload(&self) -> &'static str {
        self.workload
    }

    pub(super) fn record_violation(&mut self, evidence: String) {
        self.violations += 1;
        if self.evidence.len() < SHOWN_MAX {
            self.evidence.push(evidence);
        }
    }

    /// Marks the workload's result as inconclusive if `count` is 0. `otherwise` is the reason to report in that case.
    pub(super) fn require_nonzero(&mut self, count: usize, otherwise: &str) {
        if count == 0 {
            self.idle.get_or_insert_with(|| otherwise.to_owned());
        }
    }

    /// Returns a message for each of the first few violations, followed by a count of the remaining ones.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let more = self.violations - self.evidence.len();
        let lines = self.evidence.iter().cloned().chain((more > 0).then(|| format!("{more} more violations")));
        lines.map(|line| format!("{}: {line}", self.workload)).collect()
    }

    /// Returns the reason the result is inconclusive, if too few of the workload's operations succeeded.
    #[must_use]
    pub fn idle(&self) -> Option<String> {
        self.idle.as_ref().map(|idle| format!("the workload {} proves nothing: {idle}", self.workload))
    }

    /// Returns the error that prevented the workload's final state from being read and checked, if any.
    #[must_use]
    pub fn unread(&self) -> Option<String> {
        self.unread.as_ref().map(|unread| format!("{}: {unread}", self.workload))
    }

    /// Returns the workload's verdict. Without violations, it is still `Undecided` if too few operations succeeded or
    /// the final read failed.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        if self.violations > 0 {
            Verdict::Violated
        } else if self.idle.is_some() || self.unread.is_some() {
            Verdict::Undecided
        } else {
            Verdict::Ok
        }
    }

    /// Adds the workload's verdict and problems to the run's `outcome`. A failed final read ([`Self::unread`]) is left
    /// to the caller, because its severity depends on the state of the cluster.
    pub(crate) fn add_to(&self, outcome: &mut Outcome) {
        outcome.workloads.push((self.workload, self.verdict(), self.summary.clone()));
        for violation in self.violations() {
            outcome.add(Kind::Violation, violation);
        }
        if let Some(why) = self.idle() {
            outcome.add(Kind::Undecided, why);
        }
    }

    /// Asserts that the checker found a violation whose message contains `words`.
    #[cfg(test)]
    #[track_caller]
    pub(super) fn assert_refuses(&self, words: &str) {
        assert_eq!(self.verdict(), Verdict::Violated, "{self:?}");
        assert!(self.violations().iter().any(|line| line.contains(words)), "{self:?}");
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = match self.verdict() {
            Verdict::Ok => "ok",
            Verdict::Violated => "VIOLATED",
            Verdict::Undecided => "UNDECIDED",
        };
        write!(f, "{:<11} {verdict}: {}", self.workload, self.summary)
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::{checkers::judge, history::run::Run, report};

    use super::*;

    #[test]
    fn a_finding_reaches_the_verdict_and_the_page() {
        let held = Finding::new("locks", "7 grants".into());
        let mut idle = held.clone();
        idle.require_nonzero(0, "nobody wrote");
        let mut broken = held.clone();
        broken.record_violation("two holders".into());

        for (finding, worst, expected) in [
            (held, None, "7 grants"),
            (idle, Some(Kind::Undecided), "nobody wrote"),
            (broken, Some(Kind::Violation), "two holders"),
        ] {
            let mut outcome = Outcome::default();
            finding.add_to(&mut outcome);
            assert_eq!(outcome.worst(), worst);

            let run = Run::default();
            assert!(report::html(&run, &judge(&run), &outcome, "").contains(expected), "{expected}");
        }
    }
}
