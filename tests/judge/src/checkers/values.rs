//! Checks workloads whose values encode their own history: append-only lists and counters.
//!
//! Both use conditional puts, so per-key linearizability already implies these properties. But a list that lost an
//! element is obvious to a human reader without any search.

use kv_core::{error::Outcome, types::Revision};

use super::{Status, formatting::counted};
use crate::history::{Answer, Call, Operation, Previous, index::Index};

/// A value that a key is known to have held: its revision, the value, and the index of the operation that observed it.
type Observation<'a> = (Revision, &'a str, usize);

/// Checks the values of the `append` and `counter` workloads for lost or duplicated updates.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index, workload: &str) -> Status {
    let mut keys = 0;
    let mut checked = 0;
    for (key, op_indexes) in index.keys.iter().zip(&index.by_key) {
        // In a run with several workloads, the key's prefix names its workload.
        let judge_key = match key.as_str().split_once('/').map_or(workload, |(own, _)| own) {
            "append" => check_list,
            "counter" => check_counter,
            _ => continue,
        };
        keys += 1;

        let mut observations: Vec<Observation<'_>> = Vec::new();
        for op_index in op_indexes {
            observations.extend(observations_of(&operations[*op_index], *op_index));
        }
        observations.sort_unstable();
        checked += observations.len();

        let possible = op_indexes.iter().filter(|op_index| may_have_put(&operations[**op_index])).count() as u64;
        if let Some((why, shown)) = judge_key(&observations, operations, possible) {
            let shown: Vec<_> = shown.into_iter().map(|op_index| &operations[op_index]).collect();
            return Status::violated(why, &shown, operations.len());
        }
    }

    match keys {
        0 => Status::NotApplicable("this workload has no lists or counters"),
        _ => Status::Held(format!(
            "{} with a list or counter, {}",
            counted(keys, "key"),
            counted(checked, "observed value")
        )),
    }
}

fn may_have_put(operation: &Operation) -> bool {
    let is_refused = matches!(operation.answer(), Some(Answer::Failed { outcome: Outcome::NotApplied, .. }));
    matches!(operation.call, Call::Write { value: Some(_), .. }) && !is_refused
}

fn observations_of(operation: &Operation, op_index: usize) -> Vec<Observation<'_>> {
    let mut observations = Vec::new();
    match (&operation.call, operation.answer()) {
        (_, Some(Answer::Read { entry: Some(seen), .. })) => {
            observations.push((seen.revision, seen.value.as_str(), op_index))
        }
        (Call::Write { value, .. }, Some(Answer::Written { revision, previous, .. })) => {
            observations.extend(value.as_ref().map(|value| (*revision, value.as_str(), op_index)));
            if let Previous::Entry(seen) = previous {
                observations.push((seen.revision, seen.value.as_str(), op_index));
            }
        }
        _ => {}
    }
    observations
}

type MaybeViolation = Option<(String, Vec<usize>)>;

fn check_list(observations: &[Observation<'_>], _: &[Operation], _: u64) -> MaybeViolation {
    for pair in observations.windows(2) {
        let ((_, shorter, by), (revision, longer, op_index)) = (pair[0], pair[1]);
        let is_extension = longer.strip_prefix(shorter).is_some_and(|rest| rest.is_empty() || rest.starts_with(','));
        if !is_extension {
            let lost = shorter.split(',').find(|element| !longer.split(',').any(|kept| kept == *element));
            let why = match lost {
                Some(lost) => format!("element {lost} of the list is gone at revision {revision}"),
                None => format!("the list at revision {revision} does not begin with what it was before"),
            };
            return Some((why, vec![by, op_index]));
        }
    }
    let (_, longest, op_index) = *observations.last()?;
    let mut elements: Vec<_> = longest.split(',').collect();
    elements.sort_unstable();
    let twice = elements.windows(2).find(|pair| pair[0] == pair[1])?;
    Some((format!("element {} stands in the list twice", twice[0]), vec![op_index]))
}

/// Checks the observed values of a counter. Each put increments the counter by one, so the count must increase with
/// each revision. It must also never exceed `possible`, the number of puts that may have taken effect.
fn check_counter(observations: &[Observation<'_>], operations: &[Operation], possible: u64) -> MaybeViolation {
    let count = |value: &str| value.split('/').next().and_then(|count| count.parse::<u64>().ok());
    let mut increments = 0;

    for (i, (revision, value, op_index)) in observations.iter().enumerate() {
        let Some(counted) = count(value) else {
            return Some((format!("{value} is no COUNT/UNIQUE, as values of this workload are"), vec![*op_index]));
        };
        if let Some((earlier, before, by)) = i.checked_sub(1).map(|before| observations[before])
            && count(before).is_some_and(|before| before > counted || (before == counted && earlier < *revision))
        {
            return Some((
                format!("the counter was changed, and did not go on to more than {counted}"),
                vec![by, *op_index],
            ));
        }

        let operation = &operations[*op_index];
        let is_increment = matches!(&operation.call, Call::Write { value: Some(own), .. } if own.as_str() == *value);
        increments += u64::from(is_increment && matches!(operation.answer(), Some(Answer::Written { .. })));
        if increments > counted {
            let why = format!("{increments} increments were acknowledged up to here, and it counts {counted}");
            return Some((why, vec![*op_index]));
        }
        if counted > possible {
            let why = format!("it counts {counted}, and no more than {possible} increments can have happened");
            return Some((why, vec![*op_index]));
        }
    }
    None
}
