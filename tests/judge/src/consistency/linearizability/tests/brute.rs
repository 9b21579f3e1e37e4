//! A brute-force reference checker that is simple enough to be obviously correct. It replays every order of the
//! operations on a register, for every subset of the writes with an unknown outcome.
//!
//! It shares nothing with the real checker except the history types, and is only practical for a handful of operations.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    command::Condition,
    error::{ErrorKind, Outcome},
};

use crate::history::{Answer, Call, Durability, Name, ObservedEntry, Operation, Previous};

/// Returns whether the operations on one key are linearizable, by brute force. Stale reads are not supported.
pub(super) fn has_order(operations: &[Operation]) -> bool {
    let lost = tokens(operations, Durability::Lost);
    let durable = tokens(operations, Durability::Durable);

    let values: Vec<_> = operations.iter().filter_map(value).collect();
    if values.iter().collect::<BTreeSet<_>>().len() != values.len() {
        return false;
    }

    let mut must = Vec::new();
    let mut may = Vec::new();
    for operation in operations {
        let mut until = operation.completed.as_ref().map_or(u64::MAX, |(at, _)| at.event);
        match (&operation.call, operation.answer()) {
            (Call::WaitDurable { .. }, _) | (Call::Get { .. }, None) => continue,
            (_, Some(Answer::Failed { kind, outcome: Outcome::NotApplied, .. })) if *kind != ErrorKind::Conflict => {
                continue;
            }
            (_, None | Some(Answer::Failed { outcome: Outcome::Unknown, .. })) => may.push((operation, u64::MAX)),
            (_, Some(Answer::Accepted { token })) => {
                until = durable.get(token).copied().unwrap_or(u64::MAX);
                match (lost.contains_key(token), durable.contains_key(token)) {
                    (true, true) => return false,
                    (true, false) => {}
                    (false, true) => must.push((operation, until)),
                    (false, false) => may.push((operation, until)),
                }
            }
            _ => must.push((operation, until)),
        }
    }

    // Each operation with an unknown outcome may or may not have taken effect, so try every subset of them.
    (0..1_u32 << may.len()).any(|choice| {
        let chosen = may.iter().enumerate().filter(|(i, _)| choice & (1 << i) != 0).map(|(_, step)| *step);
        let mut left: Vec<_> = must.iter().copied().chain(chosen).collect();
        extend(&mut left, &mut Vec::new())
    })
}

fn tokens(operations: &[Operation], durability: Durability) -> BTreeMap<kv_core::types::Token, u64> {
    let mut tokens = BTreeMap::new();
    for operation in operations {
        if let (Call::WaitDurable { token }, Some((at, Answer::Durability(answer)))) =
            (&operation.call, &operation.completed)
            && *answer == durability
        {
            let until = tokens.entry(*token).or_insert(at.event);
            *until = (*until).min(at.event);
        }
    }
    tokens
}

fn value(operation: &Operation) -> Option<&Name> {
    match &operation.call {
        Call::Write { value, .. } => value.as_ref(),
        _ => None,
    }
}

type Timed<'a> = (&'a Operation, u64);

fn extend<'a>(left: &mut Vec<Timed<'a>>, order: &mut Vec<&'a Operation>) -> bool {
    if left.is_empty() {
        return play(order);
    }
    for i in 0..left.len() {
        let (operation, _) = left[i];
        if left.iter().any(|(_, until)| *until < operation.invoked.event) {
            continue;
        }
        let step = left.remove(i);
        order.push(operation);
        if extend(left, order) {
            return true;
        }
        order.pop();
        left.insert(i, step);
    }
    false
}

/// Replays the operations in `order` on an empty register, and returns whether that order is consistent with all their
/// responses.
///
/// Some writes have no reported revision. The order is only valid if revisions can be chosen for them so that all
/// revisions increase.
fn play(order: &[&Operation]) -> bool {
    let mut register = Register::default();
    order.iter().all(|operation| register.try_apply(operation)) && register.has_revisions()
}

/// The state of the brute-force checker's register while it replays an order of operations.
#[derive(Default)]
struct Register {
    /// The register's contents as (write index, value), or `None` if the register is empty. The index is the position
    /// in `reported_revisions` of the write that stored the value.
    held: Option<(usize, Name)>,
    /// The revision of each write that has changed the register so far, in order. An element is `None` if no response
    /// reported that write's revision.
    reported_revisions: Vec<Option<u64>>,
}

impl Register {
    /// Applies `operation` to the register, and returns whether its response is consistent with the register's state.
    fn try_apply(&mut self, operation: &Operation) -> bool {
        match (&operation.call, operation.answer()) {
            (Call::Get { .. }, Some(Answer::Read { entry, .. })) => self.can_hold(entry.as_ref()),
            (Call::Write { condition, .. }, Some(Answer::Failed { current: Some(current), .. })) => {
                let fails = match condition {
                    Condition::Always => false,
                    Condition::Absent => current.0 != 0,
                    Condition::RevisionIs(revision) => revision != current,
                };
                fails && self.is_at(current.0)
            }
            (Call::Write { value, condition, .. }, answer) => self.try_write(value.as_ref(), *condition, answer),
            _ => false,
        }
    }

    fn try_write(&mut self, value: Option<&Name>, condition: Condition, answer: Option<&Answer>) -> bool {
        let condition_holds = match condition {
            Condition::Always => true,
            Condition::Absent => self.held.is_none(),
            Condition::RevisionIs(revision) => self.is_at(revision.0),
        };
        let (revision, previous) = match answer {
            Some(Answer::Written { revision, previous, .. }) => (Some(revision.0), previous.clone()),
            _ => (None, Previous::Unknown),
        };
        let previous_fits = match &previous {
            Previous::Unknown => true,
            Previous::Absent => self.held.is_none(),
            Previous::Entry(seen) => self.can_hold(Some(seen)),
        };
        let changes = value.is_some() || self.held.is_some();
        if changes {
            self.reported_revisions.push(revision);
        }
        self.held = value.map(|value| (self.reported_revisions.len() - 1, value.clone()));
        let revision_fits = revision.is_none_or(|revision| (revision != 0) == changes);
        condition_holds && previous_fits && revision_fits
    }

    /// Returns whether the register can hold exactly the entry `seen`, or is empty if `seen` is `None`.
    fn can_hold(&mut self, seen: Option<&ObservedEntry>) -> bool {
        match (seen, &self.held) {
            (None, None) => true,
            (Some(seen), Some((_, name))) => seen.value == *name && self.try_bind_revision(seen.revision.0),
            _ => false,
        }
    }

    /// Returns whether the register can be at the given revision. Revision 0 stands for an empty register.
    fn is_at(&mut self, revision: u64) -> bool {
        match self.held {
            None => revision == 0,
            Some(_) => revision != 0 && self.try_bind_revision(revision),
        }
    }

    /// Returns whether the register's current value can have the given revision. If the value's revision was unknown,
    /// it is set to `revision`.
    fn try_bind_revision(&mut self, revision: u64) -> bool {
        self.held
            .as_ref()
            .is_some_and(|(change, _)| *self.reported_revisions[*change].get_or_insert(revision) == revision)
    }

    fn has_revisions(&self) -> bool {
        let mut last = 0;
        self.reported_revisions.iter().all(|revision| {
            let fits = revision.is_none_or(|revision| revision > last);
            last = revision.unwrap_or(last + 1);
            fits
        })
    }
}
