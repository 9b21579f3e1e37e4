//! Checks per-key linearizability (Herlihy and Wing 1990): there must be a total order of the operations that explains
//! every response, and in which each operation takes effect atomically between its invocation and its response.
//!
//! The checker uses Wing and Gong's search with Lowe's memoization of configurations. kv's responses contain enough
//! detail that the search rarely branches. [`steps`] classifies a key's operations into those that must, may and must
//! not take effect. [`search`] looks for a valid order. [`shrink`] reduces a non-linearizable history to a small
//! counterexample.
//!
//! Operations are interpreted as follows:
//!
//! - A linearizable get, a failed condition and a successful write must take effect between invocation and response.
//! - The result of a bounded or stale get must have been current at some point that precedes its invocation by no more
//!   than the age in its response.
//! - A write with an unknown outcome (an error that says so, no response, or an async acknowledgement) may take effect
//!   at any time after its invocation, or never. If its value was observed, it must have taken effect before that.
//! - A write that `wait_durable` reported as durable must have taken effect before that response.
//! - A write that was not applied, or that `wait_durable` reported as lost, must not take effect, and no read may ever
//!   observe its value.
//! - Every change to the key gets a higher revision, and an entry's revision never changes.
//!
//! A search that hits the limit of [`STEPS_MAX`] steps counts as a violation, since it proved nothing.

pub mod search;
pub mod shrink;
pub mod steps;

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Answer, Call, History, Moment, Name, Operation};
use search::Verdict;

/// The name under which linearizability violations are reported.
pub const NAME: &str = "linearizability";

/// Maximum number of steps in the linearizability search for one key. A step takes about 100 ns. A search that hits the
/// limit is inconclusive, but is reported as a violation.
pub const STEPS_MAX: u64 = 50_000_000;

/// Checks that every key in a history is linearizable.
///
/// # Errors
/// Returns a violation for the first non-linearizable key, in key order, with a small set of operations that
/// demonstrates it.
pub fn check(history: &History) -> Result<(), Violation> {
    for (key, operations) in by_key(history) {
        let verdict = judge(&operations, STEPS_MAX);
        if verdict != Verdict::Linearizable {
            return Err(explain(&key, operations, verdict));
        }
    }
    Ok(())
}

/// Checks whether the operations on one key are linearizable. `operations` must include the `wait_durable` calls for
/// the key's writes.
#[must_use]
pub fn judge(operations: &[Operation], steps_max: u64) -> Verdict {
    judge_counting_steps(operations, steps_max).0
}

/// Checks whether the operations on one key are linearizable, and also returns the number of search steps used.
/// Preparation counts as one step per operation.
fn judge_counting_steps(operations: &[Operation], steps_max: u64) -> (Verdict, u64) {
    let ready = operations.len() as u64;
    match steps::prepare(operations) {
        Ok(steps) => {
            let attempt = search::attempt(&steps, search::Register::default(), steps_max);
            (attempt.verdict, ready + attempt.steps)
        }
        Err(impossible) => (Verdict::Impossible(impossible), ready),
    }
}

fn explain(key: &Name, operations: Vec<Operation>, verdict: Verdict) -> Violation {
    let at = operations.iter().filter_map(|operation| operation.completed.as_ref()).map(|(at, _)| *at).max();
    if verdict == Verdict::Undecided {
        let what = format!("key {key}: gave up after {STEPS_MAX} steps over {} operations", operations.len());
        return Violation { property: NAME, what, at: at.unwrap_or_default() };
    }
    let total = operations.len();
    let shrink::MinimalHistory { operations: core, hit_step_limit, .. } = shrink::shrink(operations, &verdict);
    let mut what = format!("key {key}: no order explains these {} of {total} operations:", core.len());
    for operation in &core {
        what.push_str(&format!("\n  {operation}"));
    }
    if hit_step_limit {
        what.push_str(&format!("\n  {}", shrink::STEP_LIMIT_NOTE));
    }
    what.push_str(&format!("\n  {}", judge(&core, STEPS_MAX).describe()));
    let at = core.iter().filter_map(|operation| operation.completed.as_ref()).map(|(at, _)| *at).max();
    Violation { property: NAME, what, at: at.unwrap_or(Moment::default()) }
}

/// Groups a history's operations by key, in invocation order. A `wait_durable` call has no key of its own, so it is
/// appended to the group of each write whose token it waits for.
fn by_key(history: &History) -> BTreeMap<Name, Vec<Operation>> {
    let mut keys: BTreeMap<Name, Vec<Operation>> = BTreeMap::new();
    let mut keys_of_token: BTreeMap<_, Vec<Name>> = BTreeMap::new();
    for operation in history.operations() {
        let Some(key) = operation.call.key() else { continue };
        keys.entry(key.clone()).or_default().push(operation.clone());
        if let Some(Answer::Accepted { token } | Answer::Written { token: Some(token), .. }) = operation.answer() {
            let holders = keys_of_token.entry(*token).or_default();
            if !holders.contains(key) {
                holders.push(key.clone());
            }
        }
    }
    for operation in history.operations() {
        let Call::WaitDurable { token } = operation.call else { continue };
        for key in keys_of_token.get(&token).into_iter().flatten() {
            keys.entry(key.clone()).or_default().push(operation.clone());
        }
    }
    keys
}

#[cfg(test)]
mod tests;
