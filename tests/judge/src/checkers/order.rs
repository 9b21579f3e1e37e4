//! Checks that each key is linearizable, using the search in [`crate::consistency::linearizability`].
//!
//! Each key is checked independently, which is sound because linearizability is a local property. Only one fact from
//! other keys is used: an async write must have taken effect if its leader's log is known to be durable up to the
//! write's position. The search has a step limit, because many writes with an unknown outcome on one key can produce
//! too many orders to try.

use super::{Counterexample, Status, durable, formatting::counted};
use crate::{
    consistency::linearizability::{judge as judge_key, search::Verdict, shrink},
    history::{
        Answer, Call, Consistency, Durability, Operation,
        index::{Index, token_of},
        run::Settings,
    },
};

/// Maximum number of steps in the linearizability search for one key. A step takes about 100 ns, and uses 50 bytes
/// until the key is finished.
pub const STEPS_MAX: u64 = 5_000_000;
/// The reduced limit on linearizability search steps per key, which applies after [`UNDECIDED_KEYS_MAX`] keys have hit
/// the full limit. The run can no longer pass by then, so less time is spent on the remaining keys.
pub const REDUCED_STEPS_MAX: u64 = 100_000;
/// Number of keys whose linearizability search may hit the full step limit. After that, the remaining keys get a lower
/// limit.
pub const UNDECIDED_KEYS_MAX: usize = 4;

/// Checks that every key is linearizable, using the default step limit.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index, settings: &Settings) -> Status {
    judge_within(operations, index, settings, STEPS_MAX)
}

/// Checks that every key is linearizable, with a limit of `steps_max` search steps per key.
#[must_use]
pub fn judge_within(operations: &[Operation], index: &Index, settings: &Settings, steps_max: u64) -> Status {
    if !operations.iter().any(|operation| operation.call.key().is_some() && is_informative(operation)) {
        return Status::NotApplicable("no response revealed the state of a key");
    }

    let known_durable = durable::known_durable_writes(operations);
    let mut undecided_keys: Vec<usize> = Vec::new();
    for (key, op_indexes) in index.by_key.iter().enumerate() {
        let mut own: Vec<_> = op_indexes.iter().map(|op_index| normalized(&operations[*op_index], settings)).collect();
        own.extend(op_indexes.iter().filter_map(|op_index| {
            synthetic_wait_durable(*op_index, &operations[*known_durable.get(op_index)?], operations)
        }));
        let steps_max =
            if undecided_keys.len() < UNDECIDED_KEYS_MAX { steps_max } else { steps_max.min(REDUCED_STEPS_MAX) };
        match judge_key(&own, steps_max) {
            Verdict::Linearizable => {}
            Verdict::Undecided => undecided_keys.push(key),
            verdict => return explain(own, &verdict, operations),
        }
    }

    let Some(first) = undecided_keys.first() else {
        let reads = operations.iter().filter(|operation| matches!(operation.call, Call::Get { .. })).count();
        return Status::Held(format!("{}, {}", counted(index.keys.len(), "key"), counted(reads, "read")));
    };
    let open = index.by_key[*first].iter().filter(|op_index| operations[**op_index].is_open_write()).count();
    Status::Undecided(format!(
        "the search for an order was given up for {} of {} keys, the first being {} after {steps_max} steps over {} operations, \
         {open} of them writes of unknown outcome",
        undecided_keys.len(),
        index.keys.len(),
        index.keys[*first],
        index.by_key[*first].len(),
    ))
}

/// Prepares an operation for the linearizability search. Adjusts the staleness that a read reported for clock drift and
/// rounding, and drops the fields that the search ignores.
fn normalized(operation: &Operation, settings: &Settings) -> Operation {
    let Operation { id, client, call, invoked, completed, .. } = operation;
    let call = call.clone();
    let invoked = *invoked;
    let mut completed = completed.clone();
    if let (Call::Get { consistency: Consistency::Bounded(_) | Consistency::Stale, .. }, Some((_, answer))) =
        (&call, &mut completed)
        && let Answer::Read { age_micros, .. } = answer
    {
        *age_micros = settings.age_micros(*age_micros);
    }
    Operation { id: *id, client: *client, call, invoked, stamps: Vec::new(), completed }
}

/// Returns whether an operation's response reveals anything about the key. An error only does if it reports the key's
/// current revision.
fn is_informative(operation: &Operation) -> bool {
    match operation.answer() {
        Some(Answer::Failed { current, .. }) => current.is_some(),
        answer => answer.is_some(),
    }
}

/// Creates a synthetic `wait_durable` operation that reports the async write `operations[op_index]` as durable. The new
/// operation takes its invocation and completion times from `by`, the real operation that proved the write durable.
fn synthetic_wait_durable(op_index: usize, by: &Operation, operations: &[Operation]) -> Option<Operation> {
    let call = Call::WaitDurable { token: token_of(&operations[op_index])? };
    let (at, _) = by.completed.as_ref()?;
    // No real operation has this id. The invocation event maps the synthetic operation back to `by`.
    let id = u64::MAX - op_index as u64;
    let completed = Some((*at, Answer::Durability(Durability::Durable)));
    Some(Operation { id, client: by.client, call, invoked: by.invoked, stamps: Vec::new(), completed })
}

fn explain(own: Vec<Operation>, verdict: &Verdict, operations: &[Operation]) -> Status {
    let searched_count = own.len();
    let key = own.iter().find_map(|operation| operation.call.key().cloned());
    let shrink::MinimalHistory { operations: mut core, hit_step_limit, .. } = shrink::shrink(own, verdict);
    let has_synthetic_wait = core.iter().any(|operation| operations.iter().all(|original| original.id != operation.id));

    let mut reason = match judge_key(&core, REDUCED_STEPS_MAX) {
        Verdict::Impossible(reason) => reason,
        Verdict::NotLinearizable(_) => "whatever order is tried, one of these answers is wrong".to_owned(),
        _ => verdict.describe(),
    };
    if has_synthetic_wait {
        reason += "; what a leader acknowledged is kept if something is that it acknowledged later";
    }
    if hit_step_limit {
        reason = format!("{reason}; {}", shrink::STEP_LIMIT_NOTE);
    }

    // Report the original operations, with the ages that the nodes returned and the fields that the shrinker removed.
    for operation in &mut core {
        let original = operations.binary_search_by_key(&operation.invoked, |original| original.invoked).ok();
        if let Some(original) = original.map(|op_index| &operations[op_index])
            && operation.completed.is_some()
        {
            *operation = original.clone();
        }
    }

    core.sort_by_key(|operation| operation.invoked);
    core.dedup_by_key(|operation| operation.id);
    Status::Violated(Counterexample { reason, key, operations: core, searched_count, anomaly: None })
}
