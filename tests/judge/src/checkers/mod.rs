//! Judges saved runs: every promise that clients can hold the store to, checked against their answers.
//!
//! The checks of kv-sim's `invariants` look into the nodes of a simulation. These have only a history, which real processes
//! or another store made. So "held" means that *these* answers can be explained, and not that there is no fault.
//! [`judge`] returns a [`Finding`] for each [`Guarantee`]:
//!
//! | Promise | File |
//! |---|---|
//! | One order explains the answers of each key | [`order`] |
//! | Revisions grow, and stand for one entry each | [`revisions`] |
//! | A key never goes back for readers who ask for the latest | [`revisions`] |
//! | A write takes effect at most once, and not at all if it was refused | [`once`] |
//! | Acknowledged writes are there in the end | [`present`] |
//! | Of async writes only a suffix of what a leader acknowledged is lost, within the bound | [`durable`] |
//! | `wait_durable` tells the truth | [`durable`] |
//! | A read is no older than it says, and than was asked | [`age`] |
//! | A list loses and doubles nothing, a counter counts | [`values`] |
//! | Transactions on lists are strictly serializable | [`appends`] |
//!
//! Histories of registers from other stores are judged by [`register`], and reads of several keys at one moment
//! by [`cycles`].
//!
//! A broken promise is shown by the smallest set of operations that proves it. If a search is given up, its promise is
//! *undecided*. An undecided run has not passed, and neither has a run without any answer. Judging a million operations
//! takes a few seconds.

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

/// The result of judging a run.
#[derive(Clone, Debug, Default)]
pub struct CheckResults {
    /// One for each promise, in the order of the table. That of transactions is there only if the run has any.
    pub findings: Vec<Finding>,
}

/// A promise and whether it was held.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The promise.
    pub guarantee: Guarantee,
    /// Its status.
    pub status: Status,
}

/// A promise of the store, in words that a caller would use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// Linearizability of each key.
    Order,
    /// Revisions grow.
    Revisions,
    /// Reads don't go back.
    Forward,
    /// At most once.
    Once,
    /// Nothing acknowledged is lost.
    Present,
    /// Only a bounded suffix of async writes is lost.
    Suffix,
    /// `wait_durable`.
    Durable,
    /// Age of reads that may be old.
    Age,
    /// Lists and counters.
    Values,
    /// Strict serializability of transactions.
    Serializable,
}

/// The status of a promise.
#[derive(Clone, Debug)]
pub enum Status {
    /// It was held. The text says how much was checked.
    Held(String),
    /// Nothing in the history asks for it, for this reason.
    NotApplicable(&'static str),
    /// It can't be decided, for this reason.
    Undecided(String),
    /// It was broken.
    Violated(Counterexample),
}

/// How a promise was broken.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The reason why this is impossible, in words.
    pub reason: String,
    /// The key that it concerns.
    pub key: Option<Name>,
    /// The operations that prove it, in the order of their calls. None of them can be left out.
    pub operations: Vec<Operation>,
    /// How many operations were searched.
    pub searched_count: usize,
    /// The proof, if it consists of transactions instead of operations.
    pub anomaly: Option<Box<appends::Anomaly>>,
}

/// The verdict on the whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No promise was broken, none is undecided, and something was judged.
    Ok,
    /// A promise was broken.
    Violated,
    /// No promise is known to be broken, and some are undecided or there was nothing to judge.
    Undecided,
}

/// Judges a run by all promises.
#[must_use]
pub fn judge(run: &Run) -> CheckResults {
    let index = Index::of(&run.history);
    // Keys that one shard answered before its split have revisions of two shards afterwards.
    judge_with_index(run, &if has_split(run) { index.without_shards() } else { index })
}

/// Whether an answer or an event names a shard that the cluster did not have when the run began.
fn has_split(run: &Run) -> bool {
    let is_new = |shard: u64| run.about.shards > 0 && shard > run.about.shards;
    run.history.operations().iter().filter_map(reported_shard).any(|shard| is_new(shard.0))
        || run.events.iter().any(|event| matches!(event.what, RunEventData::Leader { shard, .. } if is_new(shard)))
}

/// Judges a run with an index that may know the shards of more keys than the answers tell. The promises about a shard
/// are then judged over all of its keys.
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
        // Without unique values the judges that identify a write by its value can't work.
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
    /// The verdict on the whole.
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

    /// The broken promises.
    pub fn violations(&self) -> impl Iterator<Item = (Guarantee, &Counterexample)> {
        self.findings.iter().filter_map(|finding| match &finding.status {
            Status::Violated(violated) => Some((finding.guarantee, violated)),
            _ => None,
        })
    }
}

impl Guarantee {
    /// Its usual term.
    #[must_use]
    pub fn term(self) -> &'static str {
        self.description().split(':').next().unwrap_or_default()
    }

    /// Its usual term, and after a colon what that means.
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
    /// A violation by these operations, sorted by their calls.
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
