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
    let mut judged = 0;
    for (key, places) in index.keys.iter().zip(&index.by_key) {
        // In a run with several workloads, the key's prefix names its workload.
        let judge_key = match key.as_str().split_once('/').map_or(workload, |(own, _)| own) {
            "append" => check_list,
            "counter" => check_counter,
            _ => continue,
        };
        keys += 1;

        let mut observations: Vec<Observation<'_>> = Vec::new();
        for place in places {
            observations.extend(observations_of(&operations[*place], *place));
        }
        observations.sort_unstable();
        judged += observations.len();

        let possible = places.iter().filter(|place| may_have_put(&operations[**place])).count() as u64;
        if let Some((why, shown)) = judge_key(&observations, operations, possible) {
            let shown: Vec<_> = shown.into_iter().map(|place| &operations[place]).collect();
            return Status::violated(why, &shown, operations.len());
        }
    }

    match keys {
        0 => Status::NotApplicable("values of this workload say nothing"),
        _ => Status::Held(format!(
            "{} with a list or counter, {}",
            counted(keys, "key"),
            counted(judged, "observed value")
        )),
    }
}

fn may_have_put(operation: &Operation) -> bool {
    let is_refused = matches!(operation.answer(), Some(Answer::Failed { outcome: Outcome::NotApplied, .. }));
    matches!(operation.call, Call::Write { value: Some(_), .. }) && !is_refused
}

fn observations_of(operation: &Operation, place: usize) -> Vec<Observation<'_>> {
    let mut observations = Vec::new();
    match (&operation.call, operation.answer()) {
        (_, Some(Answer::Read { entry: Some(seen), .. })) => {
            observations.push((seen.revision, seen.value.as_str(), place))
        }
        (Call::Write { value, .. }, Some(Answer::Written { revision, previous, .. })) => {
            observations.extend(value.as_ref().map(|value| (*revision, value.as_str(), place)));
            if let Previous::Entry(seen) = previous {
                observations.push((seen.revision, seen.value.as_str(), place));
            }
        }
        _ => {}
    }
    observations
}

type MaybeViolation = Option<(String, Vec<usize>)>;

fn check_list(observations: &[Observation<'_>], _: &[Operation], _: u64) -> MaybeViolation {
    for pair in observations.windows(2) {
        let ((_, shorter, by), (revision, longer, place)) = (pair[0], pair[1]);
        let goes_on = longer.strip_prefix(shorter).is_some_and(|rest| rest.is_empty() || rest.starts_with(','));
        if !goes_on {
            let lost = shorter.split(',').find(|element| !longer.split(',').any(|kept| kept == *element));
            let why = match lost {
                Some(lost) => format!("element {lost} of the list is gone at revision {revision}"),
                None => format!("the list at revision {revision} does not begin with what it was before"),
            };
            return Some((why, vec![by, place]));
        }
    }
    let (_, longest, place) = *observations.last()?;
    let mut elements: Vec<_> = longest.split(',').collect();
    elements.sort_unstable();
    let twice = elements.windows(2).find(|pair| pair[0] == pair[1])?;
    Some((format!("element {} stands in the list twice", twice[0]), vec![place]))
}

/// Checks the observed values of a counter. Each put adds one, so the count must increase with each revision and never
/// exceed the number of `possible` puts.
fn check_counter(observations: &[Observation<'_>], operations: &[Operation], possible: u64) -> MaybeViolation {
    let count = |value: &str| value.split('/').next().and_then(|count| count.parse::<u64>().ok());
    let mut increments = 0;

    for (i, (revision, value, place)) in observations.iter().enumerate() {
        let Some(counted) = count(value) else {
            return Some((format!("{value} is no COUNT/UNIQUE, as values of this workload are"), vec![*place]));
        };
        if let Some((earlier, before, by)) = i.checked_sub(1).map(|before| observations[before])
            && count(before).is_some_and(|before| before > counted || (before == counted && earlier < *revision))
        {
            return Some((
                format!("the counter was changed, and did not go on to more than {counted}"),
                vec![by, *place],
            ));
        }

        let operation = &operations[*place];
        let is_increment = matches!(&operation.call, Call::Write { value: Some(own), .. } if own.as_str() == *value);
        increments += u64::from(is_increment && matches!(operation.answer(), Some(Answer::Written { .. })));
        if increments > counted {
            let why = format!("{increments} increments were acknowledged up to here, and it counts {counted}");
            return Some((why, vec![*place]));
        }
        if counted > possible {
            let why = format!("it counts {counted}, and no more than {possible} increments can have happened");
            return Some((why, vec![*place]));
        }
    }
    None
}
