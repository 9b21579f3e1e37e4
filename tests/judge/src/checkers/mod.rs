//! Checks recorded runs: verifies every guarantee that clients can rely on against the responses they received.
//!
//! The checks in kv-sim's `invariants` inspect the internal state of simulated nodes. The checkers here only have a
//! client-side history, which may come from real processes or from another store. So "held" means that *these*
//! responses are consistent with a guarantee, not that the store has no bugs. [`judge`] returns a [`Finding`] for each
//! [`Guarantee`]:
//!
//! | Guarantee | Module |
//! |---|---|
//! | Each key is linearizable | [`order`] |
//! | Revisions increase, and each identifies one entry | [`revisions`] |
//! | Linearizable reads of a key never go back in time | [`revisions`] |
//! | A write takes effect at most once, and never if it was rejected | [`once`] |
//! | Acknowledged writes are present at the end of the run | [`present`] |
//! | Only a bounded suffix of the async writes that a leader acknowledged is lost | [`durable`] |
//! | `wait_durable` reports correctly whether a write survived | [`durable`] |
//! | A read is no older than it reports or than the client allowed | [`age`] |
//! | Lists and counters contain each update exactly once | [`values`] |
//! | Transactions on lists are strictly serializable | [`appends`] |
//!
//! Register histories from other stores are checked by [`register`], and atomic reads of several keys by [`cycles`].
//!
//! A violation is reported with the smallest set of operations that demonstrates it. If a search hits its step limit,
//! the guarantee is *undecided*. An undecided run doesn't pass, and neither does a run without any responses. Checking
//! a million operations takes a few seconds.

pub mod age;
pub mod appends;
pub mod cycles;
pub mod durable;
pub mod formatting;
pub mod generate;
pub mod once;
pub mod order;
pub mod outcome;
pub mod present;
pub mod register;
pub mod revisions;
pub mod text;
pub mod values;

use crate::history::{
    Name, Operation,
    index::{Index, reported_shard},
    run::{Run, RunEventData},
};

/// The results of checking a run against all guarantees.
#[derive(Clone, Debug, Default)]
pub struct CheckResults {
    /// One finding per guarantee, in the order of the `Guarantee` variants. Serializability is only included if the run
    /// has transactions. If the run has nothing but transactions, serializability is the only finding.
    pub findings: Vec<Finding>,
}

/// The result of checking one guarantee.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The guarantee that was checked.
    pub guarantee: Guarantee,
    /// Whether the guarantee held, was violated, or could not be checked.
    pub status: Status,
}

/// A guarantee that the store makes to its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// Each key is linearizable.
    Order,
    /// Each change to a shard gets a new, higher revision.
    Revisions,
    /// Monotonic reads: a linearizable read never returns an older value than an earlier read.
    Forward,
    /// A write takes effect at most once, and never if it was rejected.
    Once,
    /// No committed write is lost.
    Present,
    /// When a leader fails, the acknowledged async writes that are lost form a bounded suffix of its log.
    Suffix,
    /// `wait_durable` reports correctly whether a write survived.
    Durable,
    /// Bounded staleness: the data that a read returns is no older than the age stated in the response, and no older
    /// than the client allowed.
    Age,
    /// No lost updates: lists and counters contain each update exactly once.
    Values,
    /// Transactions are strictly serializable.
    Serializable,
}

/// The result of checking a guarantee against a history.
#[derive(Clone, Debug)]
pub enum Status {
    /// The guarantee held. The text summarizes how much was checked.
    Held(String),
    /// The history contains nothing to which the guarantee applies. The text says why.
    NotApplicable(&'static str),
    /// The checker could not determine whether the guarantee held. The text says why.
    Undecided(String),
    /// The guarantee was violated, as the counterexample shows.
    Violated(Counterexample),
}

/// The evidence that a guarantee was violated.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// A human-readable explanation of the violation.
    pub reason: String,
    /// The key that the violation concerns, if any.
    pub key: Option<Name>,
    /// A minimal set of operations that demonstrates the violation, in invocation order.
    pub operations: Vec<Operation>,
    /// Total number of operations from which the counterexample was extracted.
    pub searched_count: usize,
    /// The transaction anomaly, if the evidence consists of transactions instead of single operations.
    pub anomaly: Option<Box<appends::Anomaly>>,
}

/// The overall result of checking a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// At least one guarantee was checked, and none was violated or undecided.
    Ok,
    /// At least one guarantee was violated.
    Violated,
    /// No violation was found, but some guarantee is undecided or there was nothing to check.
    Undecided,
}

/// Checks a run against all guarantees.
#[must_use]
pub fn judge(run: &Run) -> CheckResults {
    let index = Index::of(&run.history);
    // After a split, keys that used to share a shard have revisions from two different shards, so they can't be
    // compared.
    judge_with_index(run, &if has_split(run) { index.without_shards() } else { index })
}

/// Returns whether a shard was split during the run, meaning that a response or event mentions a shard that didn't
/// exist at the start.
fn has_split(run: &Run) -> bool {
    let is_new = |shard: u64| run.about.shards > 0 && shard > run.about.shards;
    run.history.operations().iter().filter_map(reported_shard).any(|shard| is_new(shard.0))
        || run.events.iter().any(|event| matches!(event.what, RunEventData::Leader { shard, .. } if is_new(shard)))
}

/// Checks a run using a caller-supplied index, which may know the shards of more keys than the responses reveal.
/// Per-shard guarantees are then checked across all keys of each shard.
#[must_use]
pub fn judge_with_index(run: &Run, index: &Index) -> CheckResults {
    let mut findings = Vec::new();
    if run.transactions.is_empty() || !run.history.operations().is_empty() {
        findings = judge_operations(run, index);
    }
    if !run.transactions.is_empty() {
        findings.push(Finding { guarantee: Guarantee::Serializable, status: appends::judge(&run.transactions) });
    }
    CheckResults { findings }
}

fn judge_operations(run: &Run, index: &Index) -> Vec<Finding> {
    let operations = run.history.operations();
    let (revisions, forward) = revisions::judge(operations, index);
    let settings = &run.about.settings;
    let (suffix, durable) = durable::judge(operations, settings);

    let (order, once, suffix) = match once::Puts::of(operations) {
        Ok(puts) => (order::judge(operations, index, settings), once::judge(operations, puts), suffix),
        // Checkers that identify a write by its value can't work unless values are unique.
        Err(why) => {
            let undecided = || Status::Undecided(why.clone());
            let suffix = if matches!(suffix, Status::Violated(_)) { undecided() } else { suffix };
            (undecided(), undecided(), suffix)
        }
    };

    let findings = [
        (Guarantee::Order, order),
        (Guarantee::Revisions, revisions),
        (Guarantee::Forward, forward),
        (Guarantee::Once, once),
        (Guarantee::Present, present::judge(operations, index, run.final_reads_from())),
        (Guarantee::Suffix, suffix),
        (Guarantee::Durable, durable),
        (Guarantee::Age, age::judge(operations, index, settings)),
        (Guarantee::Values, values::judge(operations, index, &run.about.workload)),
    ];
    findings.map(|(guarantee, status)| Finding { guarantee, status }).to_vec()
}

impl CheckResults {
    /// Returns the overall result across all guarantees.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        let any = |is: fn(&Status) -> bool| self.findings.iter().any(|finding| is(&finding.status));
        if any(|status| matches!(status, Status::Violated(_))) {
            Verdict::Violated
        } else if any(|status| matches!(status, Status::Undecided(_)))
            || !any(|status| matches!(status, Status::Held(_)))
        {
            Verdict::Undecided
        } else {
            Verdict::Ok
        }
    }

    /// Iterates over the violated guarantees and their counterexamples.
    pub fn violations(&self) -> impl Iterator<Item = (Guarantee, &Counterexample)> {
        self.findings.iter().filter_map(|finding| match &finding.status {
            Status::Violated(violated) => Some((finding.guarantee, violated)),
            _ => None,
        })
    }
}

impl Guarantee {
    /// Returns the guarantee's conventional name, such as `linearizability`.
    #[must_use]
    pub fn term(self) -> &'static str {
        self.description().split(':').next().unwrap_or_default()
    }

    /// Returns the guarantee's conventional name, followed by a colon and a short explanation.
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Order => "linearizability: each key behaves like a single copy",
            Self::Revisions => "monotonic revisions: each change of a shard gets a new, higher revision",
            Self::Forward => "monotonic reads: a linearizable read never returns an older value than an earlier one",
            Self::Once => "exactly once: a write never takes effect twice, and a refused write has no effect",
            Self::Present => "durability: no committed write is lost",
            Self::Suffix => "bounded loss: a failing leader loses only its latest async writes, within the limit",
            Self::Durable => "confirmed durability: wait_durable says correctly whether a write survived",
            Self::Age => "bounded staleness: a read is no older than it reports, or than its caller allowed",
            Self::Values => "no lost updates: lists and counters hold each update once",
            Self::Serializable => {
                "strict serializability: transactions appear to run one at a time, in real-time order"
            }
        }
    }
}

impl Status {
    /// Creates a violation whose counterexample consists of `operations`, sorted in invocation order.
    #[must_use]
    pub fn violated(reason: String, operations: &[&Operation], searched_count: usize) -> Self {
        let mut operations: Vec<_> = operations.iter().map(|operation| (*operation).clone()).collect();
        operations.sort_by_key(|operation| operation.invoked);
        operations.dedup_by_key(|operation| operation.id);
        let key = operations.iter().find_map(|operation| operation.call.key().cloned());
        Self::Violated(Counterexample { reason, key, operations, searched_count, anomaly: None })
    }
}

#[cfg(test)]
mod tests;
