//! Converts the operations on one key into search steps, classifying them into those that must, may and must not take
//! effect.
//!
//! Contradictions that don't need a search are detected here: a value that no operation wrote, a value from a write
//! that was not applied, an entry with two different revisions, and a revision that was assigned twice.

use std::collections::BTreeMap;

use kv_core::{
    command::Condition,
    error::{ErrorKind, Outcome},
    types::{Revision, Token},
};

use crate::history::{Answer, Call, Consistency, Durability, Moment, Name, ObservedEntry, Operation, Previous};

/// The operations on one key, prepared for the linearizability search.
#[derive(Debug)]
pub struct Steps<E = Effect> {
    /// The operations that must take effect, such as successful reads and writes. The list is not sorted.
    pub must: Vec<Step<E>>,
    /// The steps that may take effect: writes with an unknown outcome whose effect no operation is known to have
    /// observed.
    pub may: Vec<Step<E>>,
}

impl<E> Default for Steps<E> {
    fn default() -> Self {
        Self { must: Vec::new(), may: Vec::new() }
    }
}

/// An operation that takes effect atomically at some point within an interval of events.
#[derive(Clone, Debug)]
pub struct Step<E = Effect> {
    /// The id of the operation that this step represents.
    pub id: u64,
    /// The earliest event number in the history at which the operation can take effect.
    pub from: u64,
    /// The event number in the history before which the operation must take effect, or `u64::MAX` if there is no
    /// deadline.
    pub until: u64,
    /// The operation's preconditions on the register, and how it changes the register.
    pub effect: E,
}

/// A step's preconditions on the register, and its effect on it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// A read, which requires the register to hold the given entry (the id of the write that stored it, and its
    /// revision), or to be empty if `None`.
    Read(Option<(u64, Revision)>),
    /// A conditional write that was rejected because its condition failed. The register must have the revision that the
    /// error reported.
    Conflict {
        /// The revision that the write's condition required.
        condition: RequiredRevision,
        /// The register's revision as reported in the error, or 0 if the register was empty.
        current: Revision,
    },
    /// A put or delete that is applied to the register.
    Write(Change),
}

/// A put or delete on a key's register, with everything that is known about it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Change {
    /// The write's operation id, used to match the write with the reads that observed its value. `None` for a delete,
    /// and for a put whose revision is unknown.
    pub writer: Option<u64>,
    /// Whether the write is a delete, which empties the register.
    pub delete: bool,
    /// The revision that the register must have for the write to apply, if the write is conditional.
    pub condition: RequiredRevision,
    /// The entry that the register must hold before the write, according to the write's response. `None` if the
    /// response didn't report it, and `Some(None)` if the register must be empty.
    pub previous: ReportedPrevious,
    /// The revision assigned to the write, if known. It is 0 for a delete of an empty register.
    pub revision: Option<Revision>,
}

/// The previous entry in a write's response, as the id of its writer and its revision. The outer `None` means that it
/// was not reported, and the inner `None` that the key was absent.
type ReportedPrevious = Option<Option<(u64, Revision)>>;

/// The revision that a write's condition requires, where 0 means an empty register. `None` for an unconditional write.
pub type RequiredRevision = Option<Revision>;

/// What is known about one write: whether it took effect, at which revision, and by when.
struct Write<'a> {
    operation: &'a Operation,
    certainty: EffectCertainty,
    revision: Option<Revision>,
    until: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EffectCertainty {
    Must,
    May,
    MustNot,
}

/// Converts the operations on one key into steps for the linearizability search.
///
/// # Errors
/// Fails with a description if the operations contain a contradiction that no order can explain.
pub fn prepare(operations: &[Operation]) -> Result<Steps, String> {
    let clock = Clock::of(operations);
    let mut writes = writes_of(operations)?;
    settle_durability(operations, &mut writes)?;
    let by_value = by_value(&writes)?;
    let mut observed = |seen: &ObservedEntry, at: Moment| -> Result<(u64, Revision), String> {
        let id =
            *by_value.get(&seen.value).ok_or_else(|| format!("value {} was seen but never written", seen.value))?;
        let write = writes.get_mut(&id).expect("values are indexed from these writes");
        if write.certainty == EffectCertainty::MustNot {
            return Err(format!("value {} was seen, though operation {id} that wrote it took no effect", seen.value));
        }
        if let Some(revision) = write.revision.filter(|revision| *revision != seen.revision) {
            return Err(format!("value {} was seen at revisions {revision} and {}", seen.value, seen.revision));
        }
        write.revision = Some(seen.revision);
        write.certainty = EffectCertainty::Must;
        write.until = write.until.min(at.event);
        Ok((id, seen.revision))
    };

    let mut steps = Steps::default();
    let mut previous_of = BTreeMap::new();
    for operation in operations {
        let Some((at, answer)) = &operation.completed else { continue };
        match (&operation.call, answer) {
            (Call::Get { consistency, .. }, Answer::Read { entry, age_micros, .. }) => {
                let from = match consistency {
                    Consistency::Linearizable => operation.invoked.event,
                    Consistency::Bounded(_) | Consistency::Stale => clock.back(operation.invoked, *age_micros),
                };
                let entry = entry.as_ref().map(|seen| observed(seen, *at)).transpose()?;
                steps.must.push(Step { id: operation.id, from, until: at.event, effect: Effect::Read(entry) });
            }
            (
                Call::Write { condition, .. },
                Answer::Failed { kind: ErrorKind::Conflict, current: Some(current), .. },
            ) => {
                let effect = Effect::Conflict { condition: required(*condition), current: *current };
                steps.must.push(Step { id: operation.id, from: operation.invoked.event, until: at.event, effect });
            }
            (Call::Write { .. }, Answer::Written { previous, .. }) => {
                let previous = match previous {
                    Previous::Unknown => None,
                    Previous::Absent => Some(None),
                    Previous::Entry(seen) => Some(Some(observed(seen, *at)?)),
                };
                previous_of.insert(operation.id, previous);
            }
            _ => {}
        }
    }
    add_writes(&mut steps, &writes, &previous_of);
    refuse_equal_revisions(&steps.must)?;
    Ok(steps)
}

/// Adds each write that must or may have taken effect to `steps`, the input of the linearizability search. Call this
/// only after all evidence about the writes has been collected in `writes`.
fn add_writes(steps: &mut Steps, writes: &BTreeMap<u64, Write<'_>>, previous_of: &BTreeMap<u64, ReportedPrevious>) {
    for (id, write) in writes {
        let Call::Write { value, condition, .. } = &write.operation.call else { continue };
        let change = Change {
            writer: write.revision.filter(|_| value.is_some()).map(|_| *id),
            delete: value.is_none(),
            condition: required(*condition),
            previous: previous_of.get(id).cloned().flatten(),
            revision: write.revision,
        };
        let step =
            Step { id: *id, from: write.operation.invoked.event, until: write.until, effect: Effect::Write(change) };
        match write.certainty {
            EffectCertainty::Must => steps.must.push(step),
            EffectCertainty::May => steps.may.push(step),
            EffectCertainty::MustNot => {}
        }
    }
}

fn required(condition: Condition) -> RequiredRevision {
    match condition {
        Condition::Always => None,
        Condition::Absent => Some(Revision(0)),
        Condition::RevisionIs(revision) => Some(revision),
    }
}

/// Collects what each write's response reveals: whether the write took effect, at which revision, and by when. The
/// result is keyed by operation id.
fn writes_of(operations: &[Operation]) -> Result<BTreeMap<u64, Write<'_>>, String> {
    let mut writes = BTreeMap::new();
    for operation in operations {
        let Call::Write { value, .. } = &operation.call else { continue };
        let (certainty, revision, until) = match &operation.completed {
            Some((at, Answer::Written { revision, .. })) => {
                if value.is_some() && *revision == Revision(0) {
                    return Err(format!("operation {} put a value and was told revision 0", operation.id));
                }
                (EffectCertainty::Must, Some(*revision), at.event)
            }
            Some((_, Answer::Failed { outcome: Outcome::NotApplied, .. })) => {
                (EffectCertainty::MustNot, None, u64::MAX)
            }
            None | Some((_, Answer::Accepted { .. } | Answer::Failed { outcome: Outcome::Unknown, .. })) => {
                (EffectCertainty::May, None, u64::MAX)
            }
            Some((_, answer)) => return Err(format!("operation {} is a write and was told: {answer}", operation.id)),
        };
        writes.insert(operation.id, Write { operation, certainty, revision, until });
    }
    Ok(writes)
}

/// Applies the responses of `wait_durable` to async writes: a durable write must have taken effect before the response,
/// and a lost write must never take effect.
fn settle_durability(operations: &[Operation], writes: &mut BTreeMap<u64, Write<'_>>) -> Result<(), String> {
    let mut accepted: BTreeMap<Token, Vec<u64>> = BTreeMap::new();
    for (id, write) in writes.iter() {
        if let Some(Answer::Accepted { token }) = write.operation.answer() {
            accepted.entry(*token).or_default().push(*id);
        }
    }

    for operation in operations {
        let Call::WaitDurable { token: asked } = operation.call else { continue };
        let Some((at, Answer::Durability(durability))) = operation.completed.clone() else { continue };
        for id in accepted.get(&asked).into_iter().flatten() {
            let write = writes.get_mut(id).expect("tokens are indexed from these writes");
            let fate = match durability {
                Durability::Durable => EffectCertainty::Must,
                Durability::Lost => EffectCertainty::MustNot,
                Durability::Unknown => continue,
            };

            if write.certainty != EffectCertainty::May && write.certainty != fate {
                return Err(format!("operation {id} was called both durable and lost"));
            }
            write.certainty = fate;
            if fate == EffectCertainty::Must {
                write.until = write.until.min(at.event);
            }
        }
    }
    Ok(())
}

fn by_value(writes: &BTreeMap<u64, Write<'_>>) -> Result<BTreeMap<Name, u64>, String> {
    let mut by_value = BTreeMap::new();
    for (id, write) in writes {
        if let Call::Write { value: Some(value), .. } = &write.operation.call
            && let Some(other) = by_value.insert(value.clone(), *id)
        {
            return Err(format!("operations {other} and {id} write the same value {value}: the workload is at fault"));
        }
    }
    Ok(by_value)
}

fn refuse_equal_revisions(must: &[Step]) -> Result<(), String> {
    let mut given = BTreeMap::new();
    for step in must {
        if let Effect::Write(Change { revision: Some(revision), .. }) = step.effect
            && revision != Revision(0)
            && let Some(other) = given.insert(revision, step.id)
        {
            return Err(format!("operations {other} and {} were both given revision {revision}", step.id));
        }
    }
    Ok(())
}

/// Converts times in a history into event numbers.
struct Clock {
    moments: Vec<Moment>,
}

impl Clock {
    fn of(operations: &[Operation]) -> Self {
        let answered = operations.iter().filter_map(|operation| operation.completed.as_ref()).map(|(at, _)| *at);
        let mut moments: Vec<_> = operations.iter().map(|operation| operation.invoked).chain(answered).collect();
        moments.sort_unstable();
        Self { moments }
    }

    /// Returns the event number of the earliest event within the `micros` microseconds before `now`.
    fn back(&self, now: Moment, micros: u64) -> u64 {
        let earliest = now.micros.saturating_sub(micros);
        let first = self.moments.partition_point(|moment| moment.micros < earliest);
        self.moments.get(first).map_or(now.event, |moment| moment.event.min(now.event))
    }
}
