//! The result of one workload's judge.

use std::fmt;

use kv_judge::checkers::{
    Verdict,
    outcome::{Kind, Outcome},
};

/// A finding keeps the evidence of this many violations. More are only counted.
const SHOWN_MAX: usize = 5;

/// The judgement of one workload.
#[derive(Clone, Debug)]
pub struct Finding {
    workload: &'static str,
    /// The work that was judged, in numbers.
    pub(super) summary: String,
    evidence: Vec<String>,
    violations: usize,
    /// The part of the workload that never succeeded.
    pub(super) idle: Option<String>,
    /// The failure of the final read.
    pub(super) unread: Option<String>,
}

impl Finding {
    pub(super) fn new(workload: &'static str, summary: String) -> Self {
        Self { workload, summary, evidence: Vec::new(), violations: 0, idle: None, unread: None }
    }

    pub(super) fn record_violation(&mut self, evidence: String) {
        self.violations += 1;
        if self.evidence.len() < SHOWN_MAX {
            self.evidence.push(evidence);
        }
    }

    /// Notes that the workload proves nothing if this count is 0.
    pub(super) fn require_nonzero(&mut self, count: usize, otherwise: &str) {
        if count == 0 {
            self.idle.get_or_insert_with(|| otherwise.to_owned());
        }
    }

    /// The first violations with their evidence, and the number of the others.
    #[must_use]
    pub fn violations(&self) -> Vec<String> {
        let more = self.violations - self.evidence.len();
        let lines = self.evidence.iter().cloned().chain((more > 0).then(|| format!("{more} more violations")));
        lines.map(|line| format!("{}: {line}", self.workload)).collect()
    }

    /// The reason why the workload proves nothing, if it achieved too little.
    #[must_use]
    pub fn idle(&self) -> Option<String> {
        self.idle.as_ref().map(|idle| format!("the workload {} proves nothing: {idle}", self.workload))
    }

    /// The reason why the final state was not judged, if it could not be read.
    #[must_use]
    pub fn unread(&self) -> Option<String> {
        self.unread.as_ref().map(|unread| format!("{}: {unread}", self.workload))
    }

    /// The verdict. A workload that is idle or unread has not passed.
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

    /// Adds all to the outcome of the run, except [`Self::unread`], whose kind depends on the state of the cluster.
    pub(crate) fn add_to(&self, outcome: &mut Outcome) {
        outcome.workloads.push((self.workload, self.verdict(), self.summary.clone()));
        for violation in self.violations() {
            outcome.add(Kind::Violation, violation);
        }
        if let Some(why) = self.idle() {
            outcome.add(Kind::Undecided, why);
        }
    }

    /// Asserts that a violation has these words in its evidence.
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

        for (finding, worst, said) in [
            (held, None, "7 grants"),
            (idle, Some(Kind::Undecided), "nobody wrote"),
            (broken, Some(Kind::Violation), "two holders"),
        ] {
            let mut outcome = Outcome::default();
            finding.add_to(&mut outcome);
            assert_eq!(outcome.worst(), worst);

            let run = Run::default();
            assert!(report::html(&run, &judge(&run), &outcome, "").contains(said), "{said}");
        }
    }
}
