//! Three workloads that check that a snapshot reflects a single point in time.
//!
//! | Workload | What its checker requires |
//! |---|---|
//! | [`sums`] | 5,000 accounts always have the same sum, both with and without a hash tag |
//! | [`forks`] | a single order explains all snapshots, gets and writes |
//! | [`prefixes`] | snapshots and backups contain a gapless prefix of each writer's numbered keys |
//!
//! As a control, each workload also performs its reads without a snapshot, and some of those must fail the check.
//! Otherwise the writers were too slow to expose an inconsistent snapshot, and the run is inconclusive.

pub(super) mod forks;
pub(super) mod prefixes;
pub(super) mod sums;

use kv_client::{Client, Entry, KeyEntry, Keys, Result, Snapshot};

use super::Finding;

/// Number of inconsistent scans after which a reader stops scanning without a snapshot. Such scans only serve to show
/// that the check can detect an inconsistency, and they cost as much as snapshots.
const WRONG_SCANS_MAX: usize = 10;

/// Where a workload reads from: a snapshot, or the live data. Reads of the live data are expected to be inconsistent at
/// times, which shows that the check can detect an inconsistency.
enum Source {
    Snapshot(Snapshot),
    Plain(Client),
}

impl Source {
    async fn get(&self, key: &str) -> Result<Option<Entry>> {
        match self {
            Self::Snapshot(snapshot) => snapshot.get(key).await,
            Self::Plain(client) => client.get(key).await,
        }
    }

    async fn scan(&self, keys: Keys) -> Result<Vec<KeyEntry>> {
        match self {
            Self::Snapshot(snapshot) => snapshot.scan(keys).await,
            Self::Plain(client) => client.scan(keys).await,
        }
    }
}

/// The results of the consistency check for all successful reads of one kind, such as snapshot scans or scans of the
/// live data.
#[derive(Debug, Default)]
struct CheckedReads {
    count: usize,
    /// A description of the inconsistency in each read that failed the check.
    wrong: Vec<String>,
}

impl CheckedReads {
    /// Records the result of checking one read: `Ok(None)` if it was consistent, or `Ok(Some(description))` if it
    /// wasn't. Reads that returned an error are ignored.
    fn add(&mut self, read: Result<Option<String>>) {
        if let Ok(flaw) = read {
            self.count += 1;
            self.wrong.extend(flaw);
        }
    }

    fn must_be_right(&self, what: &str, finding: &mut Finding) {
        self.summarize(what, finding);
        finding.require_nonzero(self.count, &format!("no {what} succeeded"));
        for flaw in &self.wrong {
            finding.record_violation(format!("one of the {what} is wrong: {flaw}"));
        }
    }

    fn must_fail(&self, what: &str, finding: &mut Finding) {
        self.summarize(what, finding);
        finding.require_nonzero(self.wrong.len(), &format!("no {what} failed the check"));
    }

    fn summarize(&self, what: &str, finding: &mut Finding) {
        finding.summary.push_str(&format!(", {} of {} {what} wrong", self.wrong.len(), self.count));
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    fn verdict(snapshots: usize, wrong_snapshots: usize, wrong_scans: usize) -> Verdict {
        let checked = |count, wrong| CheckedReads { count, wrong: vec![String::new(); wrong] };
        let mut finding = Finding::new("sums", String::new());
        checked(snapshots, wrong_snapshots).must_be_right("snapshots", &mut finding);
        checked(9, wrong_scans).must_fail("plain scans", &mut finding);
        finding.verdict()
    }

    #[test]
    fn a_run_passes_only_with_right_snapshots_and_a_wrong_plain_scan() {
        assert_eq!(verdict(9, 0, 1), Verdict::Ok);
        assert_eq!(verdict(9, 1, 1), Verdict::Violated);
        assert_eq!(verdict(0, 0, 1), Verdict::Undecided);
        assert_eq!(verdict(9, 0, 0), Verdict::Undecided);
    }
}
