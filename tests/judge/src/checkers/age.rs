//! Checks bounded staleness: a stale or bounded read is no older than its response reports, and no older than the
//! client allowed.
//!
//! The reported age, subtracted from the time of the call, gives a point in time. The state that was read must include
//! every change to the shard that any client observed before that point, since clients only observe committed changes.
//! This is checked with the shard's revision, which covers all of its keys. Whether the returned entry itself was
//! current within that period is checked by the per-key linearizability search ([`super::order`]).

use kv_core::types::Revision;

use super::{Status, formatting::counted};
use crate::{
    consistency::revisions::highest_reported,
    history::{Answer, Call, Consistency, Operation, index::Index, run::Settings},
};

/// Checks the reported age of every stale or bounded read.
#[must_use]
pub fn judge(operations: &[Operation], index: &Index, settings: &Settings) -> Status {
    let group = |op_index: usize| index.key_of[op_index].map(|key| index.group_of[key]);

    // For each group of keys, the times at which the highest observed revision increased, with that revision and the
    // operation. Both times and revisions are ascending.
    let mut reported: Vec<Vec<(u64, Revision, usize)>> = vec![Vec::new(); index.groups];
    let mut answers: Vec<_> = operations
        .iter()
        .enumerate()
        .filter_map(|(op_index, operation)| {
            let (at, _) = operation.completed.as_ref()?;
            Some((at.micros, highest_reported(operation)?, op_index))
        })
        .collect();
    answers.sort_unstable();
    for (micros, revision, op_index) in answers {
        let Some(group) = group(op_index) else { continue };
        if reported[group].last().is_none_or(|(_, last, _)| *last < revision) {
            reported[group].push((micros, revision, op_index));
        }
    }

    let mut checked = 0;
    let mut oldest_micros = 0;
    for (op_index, operation) in operations.iter().enumerate() {
        let (Call::Get { consistency, .. }, Some(Answer::Read { at, age_micros, .. })) =
            (&operation.call, operation.answer())
        else {
            continue;
        };
        match consistency {
            Consistency::Linearizable => continue,
            Consistency::Bounded(asked) if age_micros > asked => {
                let reported =
                    if *age_micros == u64::MAX { "that it does not know".into() } else { format!("{age_micros} us") };
                let why = format!("it was asked for a state of at most {asked} us, and told {reported}");
                return Status::violated(why, &[operation], operations.len());
            }
            Consistency::Bounded(_) | Consistency::Stale => {}
        }

        checked += 1;
        if *age_micros != u64::MAX {
            oldest_micros = oldest_micros.max(*age_micros);
        }

        // The state is no older than `since`, so it must include every revision of the shard that a client observed
        // before then.
        let since = operation.invoked.micros.saturating_sub(settings.age_micros(*age_micros));
        let (Some(at), Some(group)) = (at, group(op_index)) else { continue };
        let before = reported[group].partition_point(|(micros, ..)| *micros < since);
        if let Some((_, revision, by)) = reported[group][..before].last().filter(|(_, revision, _)| revision > at) {
            let why = format!(
                "the read said that its state was at most {age_micros} us old; revision {revision} of the shard was told longer than that \
                 before it was called, and it read from revision {at}"
            );
            return Status::violated(why, &[&operations[*by], operation], operations.len());
        }
    }

    match checked {
        0 => Status::NotApplicable("no read allowed stale data"),
        _ => Status::Held(format!("{}, at most {:.1} ms stale", counted(checked, "read"), oldest_micros as f64 / 1e3)),
    }
}
