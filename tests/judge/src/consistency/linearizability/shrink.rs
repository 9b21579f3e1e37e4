//! Shrinks a non-linearizable history to a small one that is still not linearizable.
//!
//! Every reduction weakens the history: if the original were linearizable, the result would be too. The end of the
//! history can be cut off, which turns operations that lose their responses into pending ones. A read-only step can
//! always be removed. A write can be removed if no remaining operation depends on it. Parts of a response can be
//! dropped.

use kv_core::{command::Condition, types::Revision};

use super::{
    judge_counting_steps,
    search::{Verdict, stuck_at},
    steps::prepare,
};
use crate::history::{Answer, Call, Name, ObservedEntry, Operation, Previous};

/// Maximum number of search steps that the shrinker spends on checking one candidate history. If the limit is reached,
/// the candidate is discarded.
const TRIAL_STEPS_MAX: u64 = 20_000;
/// Maximum number of search steps for all shrinking attempts together. When it is reached, the remaining operations are
/// reported as they are.
pub const STEPS_MAX: u64 = 2_000_000;
/// Maximum number of operations from which the shrinker tries all pairs when it looks for a small counterexample. It
/// uses the last operations in the history.
const PAIRS_OPERATIONS_MAX: usize = 600;

/// The note added to a counterexample that may not be minimal because shrinking hit its step limit.
pub const STEP_LIMIT_NOTE: &str = "fewer may be enough: the search for them was given up";

/// A small set of operations on one key that is not linearizable.
#[derive(Clone, Debug)]
pub struct MinimalHistory {
    /// The operations that form the counterexample.
    pub operations: Vec<Operation>,
    /// Whether shrinking hit its step limit, in which case a smaller counterexample may exist.
    pub hit_step_limit: bool,
    /// Number of search steps spent on shrinking.
    pub steps: u64,
}

/// Shrinks the operations on one key, which `verdict` found not to be linearizable, to a small counterexample.
#[must_use]
pub fn shrink(operations: Vec<Operation>, verdict: &Verdict) -> MinimalHistory {
    let mut trials = Shrinker::default();
    let small = prefix_where_stuck(&operations, verdict).and_then(|beginning| trials.small_core(&beginning));
    let (operations, hit_step_limit) = match small {
        Some(core) => (core, false),
        None => trials.core_of_prefix(operations),
    };
    MinimalHistory { operations, hit_step_limit, steps: trials.steps }
}

/// Truncates the history at the response where the linearizability search got stuck.
fn prefix_where_stuck(operations: &[Operation], verdict: &Verdict) -> Option<Vec<Operation>> {
    let Verdict::NotLinearizable(furthest) = verdict else { return None };
    let steps = prepare(operations).ok()?;
    let event = stuck_at(&steps, furthest)?.until;
    Some(truncate_at(operations, event))
}

/// Checks candidate histories during shrinking, and tracks the search steps spent.
#[derive(Default)]
struct Shrinker {
    steps: u64,
    hit_step_limit: bool,
}

impl Shrinker {
    fn judge(&mut self, operations: &[Operation]) -> Verdict {
        let left = STEPS_MAX.saturating_sub(self.steps);
        if left == 0 {
            self.hit_step_limit = true;
            return Verdict::Undecided;
        }
        let (verdict, steps) = judge_counting_steps(operations, left.min(TRIAL_STEPS_MAX));
        self.steps += steps;
        self.hit_step_limit |= verdict == Verdict::Undecided;
        verdict
    }

    fn has_no_order(&mut self, operations: &[Operation]) -> bool {
        matches!(self.judge(operations), Verdict::NotLinearizable(_) | Verdict::Impossible(_))
    }

    /// Searches for a very small counterexample. Most violations involve only the operation that completed last, the
    /// write whose value it observed, and one or two other operations.
    ///
    /// The search first tries with the conditions removed from conditional writes. The conditions rarely matter, and
    /// keeping them would require more operations to satisfy them.
    fn small_core(&mut self, operations: &[Operation]) -> Option<Vec<Operation>> {
        self.core_of_few(operations, |operation| unconditional(without_previous(operation)))
            .or_else(|| self.core_of_few(operations, without_previous))
    }

    fn core_of_few(&mut self, operations: &[Operation], weaker: fn(&Operation) -> Operation) -> Option<Vec<Operation>> {
        let last = operations.iter().max_by_key(|operation| operation.completed.as_ref().map(|(at, _)| *at))?;
        let mut base = vec![last.clone()];
        if let Some(seen) = seen(last) {
            let writes = |operation: &&Operation| matches!(&operation.call, Call::Write { value: Some(value), .. } if *value == seen.value);
            base.extend(operations.iter().filter(writes).filter(|writer| writer.id != last.id).map(weaker));
        }
        let others: Vec<_> =
            operations.iter().filter(|other| base.iter().all(|known| known.id != other.id)).map(weaker).collect();
        let mut with = |more: &[&Operation]| {
            let mut core = base.clone();
            core.extend(more.iter().map(|operation| (*operation).clone()));
            core.sort_by_key(|operation| operation.invoked);
            let verdict = self.judge(&core);
            let gone = operations.iter().filter(|other| core.iter().all(|kept| kept.id != other.id));
            are_all_removable(gone, &core, &verdict).then_some(core)
        };
        if let Some(core) = with(&[]).or_else(|| others.iter().find_map(|other| with(&[other]))) {
            return Some(core);
        }
        let near = &others[others.len().saturating_sub(PAIRS_OPERATIONS_MAX)..];
        (0..near.len()).find_map(|i| near[..i].iter().find_map(|other| with(&[other, &near[i]])))
    }

    /// Finds the shortest non-linearizable prefix of the history, and shrinks it to a counterexample. Returns the
    /// counterexample, and whether shrinking hit its limit on search steps.
    fn core_of_prefix(&mut self, operations: Vec<Operation>) -> (Vec<Operation>, bool) {
        let operations = self.shortest_prefix(operations);
        if let Some(core) = self.small_core(&operations) {
            return (core, false);
        }
        let core = self.remove_unneeded(operations);
        (core, self.hit_step_limit)
    }

    fn shortest_prefix(&mut self, operations: Vec<Operation>) -> Vec<Operation> {
        let mut answers: Vec<_> =
            operations.iter().filter_map(|operation| operation.completed.as_ref()).map(|(at, _)| at.event).collect();
        answers.sort_unstable();
        // If a prefix is not linearizable, neither is any longer one, so a binary search finds the shortest.
        let first = answers.partition_point(|event| !self.has_no_order(&truncate_at(&operations, *event)));
        match answers.get(first) {
            Some(event) => truncate_at(&operations, *event),
            None => operations,
        }
    }

    fn remove_unneeded(&mut self, mut operations: Vec<Operation>) -> Vec<Operation> {
        // Writes with an unknown outcome depend on each other, since each might have satisfied another's condition. So
        // try removing them all together.
        let (open, rest): (Vec<_>, Vec<_>) = operations.iter().cloned().partition(Operation::is_open_write);
        let verdict = self.judge(&rest);
        if are_all_removable(&open, &rest, &verdict) {
            operations = rest;
        }

        let mut piece = operations.len().div_ceil(2).max(1);
        loop {
            let mut dropped = false;
            let mut start = 0;
            while start < operations.len() {
                if self.steps >= STEPS_MAX {
                    self.hit_step_limit = true;
                    return operations;
                }

                let end = (start + piece).min(operations.len());
                let mut left = operations.clone();
                let gone: Vec<_> = left.drain(start..end).collect();
                let verdict = self.judge(&left);
                if are_all_removable(&gone, &left, &verdict) {
                    operations = left;
                    dropped = true;
                } else {
                    start = end;
                }
            }

            // Removing one operation can make another unnecessary, so repeat the single-operation pass until it removes
            // nothing.
            if piece > 1 {
                piece = piece.div_ceil(2);
            } else if !dropped {
                return operations;
            }
        }
    }
}

/// Returns a copy of `operation` whose response no longer reports the entry that the key had before the write.
fn without_previous(operation: &Operation) -> Operation {
    let mut operation = operation.clone();
    if let Some((_, Answer::Written { previous, .. })) = &mut operation.completed {
        *previous = Previous::Unknown;
    }
    operation
}

/// Turns a conditional write that succeeded, or may have succeeded, into an unconditional write. All other operations
/// are returned unchanged.
fn unconditional(mut operation: Operation) -> Operation {
    let is_refused = matches!(operation.answer(), Some(Answer::Failed { .. })) && !operation.is_open_write();
    if let Call::Write { condition, .. } = &mut operation.call
        && !is_refused
    {
        *condition = Condition::Always;
    }
    operation
}

/// Returns the history as it was known at `event`, without any later invocations or responses.
fn truncate_at(operations: &[Operation], event: u64) -> Vec<Operation> {
    let mut kept: Vec<_> = operations.iter().filter(|operation| operation.invoked.event <= event).cloned().collect();
    for operation in &mut kept {
        operation.completed = operation.completed.take().filter(|(at, _)| at.event <= event);
    }
    kept
}

/// Returns whether the operations in `left` still prove a violation without the operations in `gone`. They do if
/// `verdict` shows that `left` is not linearizable, and nothing in `left` depends on an operation in `gone`.
fn are_all_removable<'a>(gone: impl IntoIterator<Item = &'a Operation>, left: &[Operation], verdict: &Verdict) -> bool {
    match verdict {
        // A contradiction that is found without searching only depends on which operation wrote which value.
        Verdict::Impossible(_) => gone.into_iter().all(|operation| !is_named(operation, left)),
        Verdict::NotLinearizable(_) => gone.into_iter().all(|operation| is_removable(operation, left)),
        Verdict::Linearizable | Verdict::Undecided => false,
    }
}

fn is_named(operation: &Operation, left: &[Operation]) -> bool {
    match &operation.call {
        Call::Write { value: Some(value), .. } => left.iter().any(|other| names_value(other, value)),
        _ => false,
    }
}

/// Returns whether `operation` can be removed from a history without introducing a violation, because none of the
/// remaining operations in `left` depends on it.
fn is_removable(operation: &Operation, left: &[Operation]) -> bool {
    let Call::Write { value, .. } = &operation.call else { return true };
    if matches!(operation.answer(), Some(Answer::Failed { .. })) && !operation.is_open_write() {
        return !is_named(operation, left);
    }
    match value {
        None => !left.iter().any(needs_absence),
        Some(value) => {
            let own = match operation.answer() {
                Some(Answer::Written { revision, .. }) => Some(*revision),
                _ => None,
            };
            !left.iter().any(|other| {
                names_value(other, value)
                    || needs_unnamed_presence(other)
                    // If this write's revision is unknown, it could be the revision that another operation refers to.
                    || named_revision(other).is_some_and(|revision| own.is_none_or(|own| own == revision))
            })
        }
    }
}

fn seen(operation: &Operation) -> Option<&ObservedEntry> {
    match operation.answer()? {
        Answer::Read { entry, .. } => entry.as_ref(),
        Answer::Written { previous: Previous::Entry(seen), .. } => Some(seen),
        _ => None,
    }
}

fn names_value(operation: &Operation, value: &Name) -> bool {
    seen(operation).is_some_and(|seen| seen.value == *value)
}

fn named_revision(operation: &Operation) -> Option<Revision> {
    if let Some(Answer::Failed { current: Some(current), .. }) = operation.answer() {
        return Some(*current);
    }
    match operation.call {
        Call::Write { condition: Condition::RevisionIs(revision), .. } => Some(revision),
        _ => None,
    }
}

fn needs_absence(operation: &Operation) -> bool {
    let reported = match operation.answer() {
        Some(Answer::Read { entry, .. }) => entry.is_none(),
        Some(Answer::Written { previous, revision, .. }) => *previous == Previous::Absent || *revision == Revision(0),
        Some(Answer::Failed { current, .. }) => *current == Some(Revision(0)),
        _ => false,
    };
    let asked = match operation.call {
        Call::Write { condition, .. } => {
            condition == Condition::Absent || condition == Condition::RevisionIs(Revision(0))
        }
        _ => false,
    };
    reported || asked
}

/// Returns whether `operation` is a delete whose response shows that the key existed, but doesn't report the deleted
/// entry.
fn needs_unnamed_presence(operation: &Operation) -> bool {
    match (&operation.call, operation.answer()) {
        (Call::Write { value: None, .. }, Some(Answer::Written { revision, previous, .. })) => {
            *revision != Revision(0) && !matches!(previous, Previous::Entry(_))
        }
        _ => false,
    }
}
