//! Checks that a write takes effect at most once, and never if it was rejected, and that every value read was actually
//! written.
//!
//! Each value is written by only one operation, so a read identifies the write it observed. That write must have a
//! single revision, and must not have been reported to its client as failed. A read of a value that no client wrote is
//! also a violation.

use std::collections::HashMap;

use kv_core::{error::Outcome, types::Revision};

use super::{Status, formatting::counted};
use crate::history::{Answer, Call, Durability, Name, ObservedEntry, Operation, Previous, Stamp, index::token_of};

/// A put, identified by its index in the history. If any response reported the revision of its value, also holds that
/// revision and the history index of the first operation that reported it.
struct Put {
    op_index: usize,
    seen: Option<(Revision, usize)>,
}

/// All puts in a history, indexed by the value they wrote.
#[derive(Default)]
pub struct Puts<'a>(HashMap<&'a Name, Put>);

impl<'a> Puts<'a> {
    /// Indexes the puts in `operations` by value.
    ///
    /// # Errors
    /// Fails with a description if two operations write the same value, since a read then doesn't identify the write it
    /// observed.
    pub fn of(operations: &'a [Operation]) -> Result<Self, String> {
        let mut puts: HashMap<&Name, Put> = HashMap::with_capacity(operations.len() / 2);
        for (op_index, operation) in operations.iter().enumerate() {
            let Call::Write { value: Some(value), .. } = &operation.call else { continue };
            let seen = match operation.answer() {
                Some(Answer::Written { revision, .. }) => Some((*revision, op_index)),
                _ => None,
            };
            if let Some(other) = puts.insert(value, Put { op_index, seen }) {
                return Err(format!(
                    "operations {} and {} write the same value {value}, so that a read does not say which it saw: the workload is at fault",
                    operations[other.op_index].id, operation.id
                ));
            }
        }
        Ok(Self(puts))
    }
}

/// Checks that every observed value comes from a write that took effect exactly once, and that no two writes share a
/// session sequence number.
#[must_use]
pub fn judge(operations: &[Operation], Puts(mut puts): Puts<'_>) -> Status {
    if let Some(broken) = find_reused_session_number(operations) {
        return broken;
    }

    let lost: HashMap<_, _> =
        operations.iter().filter_map(|operation| Some((lost_token(operation)?, operation))).collect();
    let mut checked = 0;
    for (op_index, operation) in operations.iter().enumerate() {
        let Some(seen) = seen_by(operation) else { continue };
        checked += 1;
        let Some(put) = puts.get_mut(&seen.value) else {
            return Status::violated("it saw a value that nobody wrote".into(), &[operation], operations.len());
        };

        let writer = &operations[put.op_index];
        if writer.call.key() != operation.call.key() {
            let why = "a value was seen at another key than it was written to".into();
            return Status::violated(why, &[writer, operation], operations.len());
        }
        if matches!(writer.answer(), Some(Answer::Failed { outcome: Outcome::NotApplied, .. })) {
            let why = "the write was said to have taken no effect, and its value was seen".into();
            return Status::violated(why, &[writer, operation], operations.len());
        }
        if let Some(asked) = token_of(writer).and_then(|token| lost.get(&token)).filter(|_| !is_written(writer)) {
            let why = "wait_durable called the write lost, and its value was seen".into();
            return Status::violated(why, &[writer, asked, operation], operations.len());
        }

        // Each put has a unique value, so the same value at two revisions means that the put was applied twice.
        let (first, by) = *put.seen.get_or_insert((seen.revision, op_index));
        if first != seen.revision {
            let why =
                format!("the write took effect twice: its value was seen at revisions {first} and {}", seen.revision);
            return Status::violated(why, &[writer, &operations[by], operation], operations.len());
        }
    }

    match checked {
        0 => Status::NotApplicable("no value was seen"),
        _ => Status::Held(format!("{}, {}", counted(puts.len(), "put"), counted(checked, "observed value"))),
    }
}

fn is_written(operation: &Operation) -> bool {
    matches!(operation.answer(), Some(Answer::Written { .. }))
}

fn lost_token(operation: &Operation) -> Option<kv_core::types::Token> {
    match (&operation.call, operation.answer()) {
        (Call::WaitDurable { token }, Some(Answer::Durability(Durability::Lost))) => Some(*token),
        _ => None,
    }
}

/// Returns the entry that an operation observed: the result of a read, or the previous entry returned by a write.
fn seen_by(operation: &Operation) -> Option<&ObservedEntry> {
    match operation.answer()? {
        Answer::Read { entry, .. } => entry.as_ref(),
        Answer::Written { previous: Previous::Entry(seen), .. } => Some(seen),
        _ => None,
    }
}

/// Returns a violation if two writes were sent with the same session and sequence number. The server would treat the
/// second as a retry of the first, so the second would be lost.
fn find_reused_session_number(operations: &[Operation]) -> Option<Status> {
    let mut stamps: Vec<(Stamp, usize)> = Vec::new();
    for (op_index, operation) in operations.iter().enumerate() {
        stamps.extend(operation.stamps.iter().map(|stamp| (*stamp, op_index)));
    }
    stamps.sort_unstable();
    let pair = stamps.windows(2).find(|pair| pair[0].0 == pair[1].0 && pair[0].1 != pair[1].1)?;
    let why = "two writes were sent under one session number".into();
    Some(Status::violated(why, &[&operations[pair[0].1], &operations[pair[1].1]], operations.len()))
}
