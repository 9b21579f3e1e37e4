//! Linearizability per key (Herlihy and Wing 1990): one order of the operations explains every answer, and in that
//! order each operation takes effect at one moment between its call and its answer.
//!
//! The checker is Wing and Gong's search with Lowe's memo of configurations. The details in our answers leave it almost
//! no branches. [`steps`] sorts the operations of a key into those that must, may and must not take effect. [`search`]
//! looks for an order. [`shrink`] reduces a history without one to its core.
//!
//! The operations mean the following:
//! - a linearizable get, a conflict and a successful write must take effect between call and answer;
//! - a bounded or stale get must have been true at some moment that lies no further before its call than the age in its
//!   answer;
//! - a write with an unknown outcome (an error that says so, no answer, or an async acknowledgement) may take effect at
//!   any moment after its call, or never. If its value was seen, it must have taken effect before that;
//! - a write that `wait_durable` called durable must have taken effect before that answer;
//! - a write that was not applied, or that `wait_durable` called lost, must not take effect, and no read may ever see
//!   its value;
//! - revisions grow with every change of the key, and an entry keeps its revision.
//!
//! A search that is given up after [`STEPS_MAX`] steps counts as a violation, since nothing was proven.

pub mod search;
pub mod shrink;
pub mod steps;

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{Answer, Call, History, Moment, Name, Operation};
use search::Verdict;

/// The property's name.
pub const NAME: &str = "linearizability";

/// The number of steps after which the search for a key's order is given up and counts as a violation. A step takes
/// about 100 ns.
pub const STEPS_MAX: u64 = 50_000_000;

/// Checks every key of a history.
///
/// # Errors
/// The first key (in the order of keys) whose operations have no order, reduced to the operations that show it.
pub fn check(history: &History) -> Result<(), Violation> {
    for (key, operations) in by_key(history) {
        let verdict = judge(&operations, STEPS_MAX);
        if verdict != Verdict::Linearizable {
            return Err(explain(&key, operations, verdict));
        }
    }
    Ok(())
}

/// Judges the operations of one key, including each `wait_durable` that concerns them.
#[must_use]
pub fn judge(operations: &[Operation], steps_max: u64) -> Verdict {
    judge_counting_steps(operations, steps_max).0
}

/// Does the same, and also returns the number of steps. The preparation counts as one step for each operation.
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

/// The operations of each key in the order of their calls. A `wait_durable` belongs to every key with a write of its
/// token.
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
