//! Shrinks a non-linearizable register history to a small counterexample.
//!
//! Shrinking starts where the linearizability search got stuck. It takes the operation that couldn't be placed, the
//! operations shortly before it, and everything these depend on. It omits operations that completed much earlier, that
//! failed, or that wrote a value that none of the others observed. Any valid order of the full history would also be
//! valid for this subset, so the subset proves the violation. The total work is bounded by a limit on search steps.

use std::{
    cmp::Reverse,
    collections::{HashMap, HashSet},
};

use super::{NIL, RegisterEffect, steps};
use crate::{
    consistency::linearizability::search::{Verdict, attempt, stuck_at},
    history::{
        OperationOutcome,
        jepsen::{RegisterCall, RegisterOperation},
    },
};

/// Maximum number of search steps for checking one candidate subset.
const TRIAL_STEPS_MAX: u64 = 100_000;
/// Maximum number of search steps for all shrinking attempts together. When it is reached, the current subset is
/// reported as is.
const STEPS_MAX: u64 = 2_000_000;

/// A small set of register operations that is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MinimalHistory {
    /// The operations of the counterexample, in invocation order.
    pub operations: Vec<RegisterOperation>,
    /// Whether shrinking hit its step limit, in which case a smaller counterexample may exist.
    pub hit_step_limit: bool,
    /// Number of search steps spent on finding the counterexample.
    pub steps: u64,
}

/// Returns a small non-linearizable subset of `operations`, or `None` if none is found within the limit on search
/// steps. `furthest` lists the operation ids of the best partial linearization that the failed search found.
pub(super) fn find(operations: &[RegisterOperation], furthest: &[u64]) -> Option<MinimalHistory> {
    let all = steps(operations);
    let stuck = stuck_at(&all, furthest)?;
    // With many operations of unknown outcome, the search can get stuck long before the violation. In that case, try
    // each completed read and compare-and-set in turn.
    core_at(operations, stuck.id as usize, usize::MAX, 0).or_else(|| {
        let mut steps = 0;
        all.must.iter().filter(|step| !matches!(step.effect, RegisterEffect::Write(_))).find_map(|step| {
            steps += operations.len() as u64;
            (steps < STEPS_MAX).then(|| core_at(operations, step.id as usize, 1, steps))?
        })
    })
}

/// Searches for a counterexample that ends with the operation invoked at event number `last`.
///
/// The search tries growing sets of the operations that precede it, and stops growing them at `before_max` operations.
/// `steps` is the number of search steps already spent.
fn core_at(operations: &[RegisterOperation], last: usize, before_max: usize, steps: u64) -> Option<MinimalHistory> {
    let (end, _) = operations.iter().find(|operation| operation.event == last)?.end?;
    let beginning = truncate_at(operations, end);
    let mut trials = Shrinker { last, steps, hit_step_limit: false };
    // Try unconditional writes first, because they have no dependencies.
    let is_plain = |one: &RegisterOperation| {
        matches!((&one.call, one.end), (RegisterCall::Write(_), Some((_, OperationOutcome::Ok))))
    };
    let kept = trials.shrink_to_recent(&beginning, before_max, is_plain);
    let kept = kept.or_else(|| trials.shrink_to_recent(&beginning, before_max, |_| true))?;
    let operations = trials.remove_unneeded(kept, &beginning);
    Some(MinimalHistory { operations, hit_step_limit: trials.hit_step_limit, steps: trials.steps })
}

struct Shrinker {
    /// The event number at which the operation that can't be linearized was invoked.
    last: usize,
    steps: u64,
    hit_step_limit: bool,
}

impl Shrinker {
    /// Finds a small non-linearizable subset of `beginning`, which is a prefix of the history.
    ///
    /// Each subset that is tried consists of:
    ///
    /// - the operation that can't be linearized,
    /// - the last N operations before it that match `is_candidate`, and
    /// - all writes that these operations depend on.
    ///
    /// N starts at 1 and doubles with each attempt, until it reaches `before_max`.
    fn shrink_to_recent(
        &mut self,
        beginning: &[RegisterOperation],
        before_max: usize,
        is_candidate: fn(&RegisterOperation) -> bool,
    ) -> Option<Vec<RegisterOperation>> {
        let is_before = |operation: &&RegisterOperation| operation.end.is_some_and(|(end, _)| end < self.last);
        let mut before: Vec<_> = beginning.iter().filter(is_before).filter(|one| is_candidate(one)).collect();
        before.sort_by_key(|operation| Reverse(operation.event));
        let mut count = 1;
        loop {
            let mut events: HashSet<_> = before.iter().take(count).map(|operation| operation.event).collect();
            events.insert(self.last);
            let kept = with_dependencies(beginning, events);
            if self.has_no_order(&kept) {
                return Some(kept);
            }
            if count >= before.len().min(before_max) || self.steps >= STEPS_MAX {
                return None;
            }
            count *= 2;
        }
    }

    fn has_no_order(&mut self, operations: &[RegisterOperation]) -> bool {
        let left = STEPS_MAX.saturating_sub(self.steps);
        let trial = attempt(&steps(operations), NIL, left.min(TRIAL_STEPS_MAX));
        // Preparing the search costs about one step per operation.
        self.steps += trial.steps + operations.len() as u64;
        self.hit_step_limit |= trial.verdict == Verdict::Undecided;
        matches!(trial.verdict, Verdict::NotLinearizable(_))
    }

    /// Shrinks the counterexample `kept` by removing unnecessary operations in progressively smaller chunks.
    fn remove_unneeded(
        &mut self,
        mut kept: Vec<RegisterOperation>,
        beginning: &[RegisterOperation],
    ) -> Vec<RegisterOperation> {
        self.hit_step_limit = false;
        let mut piece = kept.len().div_ceil(2).max(1);

        loop {
            let mut start = 0;
            let mut dropped = false;
            while start < kept.len() {
                if self.steps >= STEPS_MAX {
                    self.hit_step_limit = true;
                    return kept;
                }

                let end = (start + piece).min(kept.len());
                let left: Vec<_> = kept[..start].iter().chain(&kept[end..]).cloned().collect();
                self.steps += beginning.len() as u64;
                if has_all_dependencies(&left, self.last, beginning) && self.has_no_order(&left) {
                    kept = left;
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
                return kept;
            }
        }
    }
}

/// Returns whether `left`, a subset of the operations in `beginning`, is self-contained. It must include the operation
/// invoked at event number `last`, and every write whose value its operations may have observed.
///
/// All of `beginning` is checked, because removing one operation can make a previously removed one necessary again.
fn has_all_dependencies(left: &[RegisterOperation], last: usize, beginning: &[RegisterOperation]) -> bool {
    let needs = NeededValues::of(left);
    let is_left = |event| left.binary_search_by_key(&event, |operation| operation.event).is_ok();
    is_left(last) && beginning.iter().all(|operation| needs.is_removable(operation) || is_left(operation.event))
}

/// Returns the operations whose invocation event numbers are in `events`, together with their transitive dependencies.
/// An operation depends on every write whose value it may have observed.
fn with_dependencies(operations: &[RegisterOperation], mut events: HashSet<usize>) -> Vec<RegisterOperation> {
    loop {
        let kept: Vec<_> = operations.iter().filter(|operation| events.contains(&operation.event)).cloned().collect();
        let needs = NeededValues::of(&kept);
        let needed =
            operations.iter().filter(|operation| !needs.is_removable(operation)).map(|operation| operation.event);
        events.extend(needed);
        if events.len() == kept.len() {
            return kept;
        }
    }
}

/// Returns the history as it was known at `event`, without any later invocations or completions.
fn truncate_at(operations: &[RegisterOperation], event: usize) -> Vec<RegisterOperation> {
    let mut kept: Vec<_> = operations.iter().filter(|operation| operation.event <= event).cloned().collect();
    for operation in &mut kept {
        operation.end = operation.end.filter(|(end, _)| *end <= event);
    }
    kept
}

/// The register values that a subset of a history's operations observed. The shrinker uses them to decide which writes
/// it can remove.
struct NeededValues<'a> {
    /// For each observed value, a cutoff event number that rules out old writes of that value. A write that completed
    /// before the cutoff was overwritten before any read or compare-and-set could observe it. A cutoff of 0 rules out
    /// no writes.
    superseded: HashMap<&'a Option<String>, usize>,
}

impl<'a> NeededValues<'a> {
    fn of(left: &'a [RegisterOperation]) -> Self {
        // The successful writes sorted by completion, each paired with the latest invocation among the writes up to and
        // including it.
        let mut writes: Vec<(usize, usize)> = left.iter().filter_map(completed_write).collect();
        writes.sort_unstable();
        let mut latest = 0;
        for (_, call) in &mut writes {
            latest = latest.max(*call);
            *call = latest;
        }
        let mut superseded = HashMap::new();
        for operation in left {
            let needed = match &operation.call {
                RegisterCall::Read(found) if matches!(operation.end, Some((_, OperationOutcome::Ok))) => found,
                RegisterCall::Cas(old, _) if !matches!(operation.end, Some((_, OperationOutcome::Fail))) => old,
                _ => continue,
            };
            let before = writes.partition_point(|(end, _)| *end < operation.event);
            let latest = before.checked_sub(1).map_or(0, |last| writes[last].1);
            let event = superseded.entry(needed).or_insert(latest);
            *event = latest.min(*event);
        }
        Self { superseded }
    }

    /// Returns whether the operation `gone` can be removed from the history without introducing a violation. It can if
    /// it doesn't change the register, or if none of the remaining operations could have observed the value that it
    /// wrote.
    fn is_removable(&self, gone: &RegisterOperation) -> bool {
        let leaves = match &gone.call {
            RegisterCall::Read(_) => return true,
            RegisterCall::Write(value) | RegisterCall::Cas(_, value) => value,
        };
        match (gone.end, self.superseded.get(leaves)) {
            (Some((_, OperationOutcome::Fail)), _) | (_, None) => true,
            (Some((end, OperationOutcome::Ok)), Some(event)) => end < *event,
            (Some((_, OperationOutcome::Info)) | None, Some(_)) => false,
        }
    }
}

/// For a successful write or compare-and-set, returns its completion and invocation event numbers, in that order.
/// Returns `None` for any other operation.
fn completed_write(operation: &RegisterOperation) -> Option<(usize, usize)> {
    match (&operation.call, operation.end) {
        (RegisterCall::Write(_) | RegisterCall::Cas(..), Some((end, OperationOutcome::Ok))) => {
            Some((end, operation.event))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Generates a linearizable history of one busy register, in which each process issues a new operation as soon as
    /// its previous one completes.
    fn busy(operations: usize, processes: usize, seed: u64) -> Vec<RegisterOperation> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let value = |rng: &mut fastrand::Rng| Some(rng.u8(0..5).to_string());
        let mut held = None;
        let mut log: Vec<RegisterOperation> = Vec::new();

        // Each process's in-flight operation, and whether it has taken effect.
        let mut open: Vec<Option<(usize, bool)>> = vec![None; processes];

        for event in 1.. {
            let process = rng.usize(0..processes);
            let Some((place, is_done)) = open[process] else {
                if log.len() == operations {
                    return log;
                }
                let call = match rng.u8(0..3) {
                    _ if log.is_empty() => RegisterCall::Write(Some("first".into())),
                    0 => RegisterCall::Read(None),
                    1 => RegisterCall::Write(value(&mut rng)),
                    _ => RegisterCall::Cas(value(&mut rng), value(&mut rng)),
                };
                open[process] = Some((log.len(), false));
                log.push(RegisterOperation { event, lines: [event; 2], process: process.to_string(), call, end: None });
                continue;
            };

            if is_done {
                open[process] = None;
                let end = log[place].end.map_or(OperationOutcome::Info, |(_, end)| {
                    if place > 0 && rng.u8(0..20) == 0 { OperationOutcome::Info } else { end }
                });
                log[place].end = Some((event, end));
                continue;
            }

            let end = match &mut log[place].call {
                RegisterCall::Read(found) => {
                    found.clone_from(&held);
                    OperationOutcome::Ok
                }
                RegisterCall::Write(value) => {
                    held.clone_from(value);
                    OperationOutcome::Ok
                }
                RegisterCall::Cas(old, new) if *old == held => {
                    held.clone_from(new);
                    OperationOutcome::Ok
                }
                RegisterCall::Cas(..) => OperationOutcome::Fail,
            };

            // The operation has taken effect. Its completion event is filled in on the process's next step.
            log[place].end = Some((usize::MAX, end));
            open[process] = Some((place, true));
        }
        log
    }

    #[test]
    fn a_valid_history_has_no_counterexample() {
        for seed in 0..40 {
            let log = busy(60, 1 + seed as usize % 8, seed);
            assert_eq!(super::super::judge(&log), super::super::RegisterVerdict::Ok, "seed {seed}");
            for last in log.iter().filter(|operation| matches!(operation.end, Some((_, OperationOutcome::Ok)))) {
                assert_eq!(core_at(&log, last.event, usize::MAX, 0), None, "seed {seed}, {last}");
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_violation_on_a_busy_register_is_shrunk_in_few_steps() {
        for seed in 0..4 {
            let mut log = busy(1_000, 20, seed);
            let is_read = |operation: &RegisterOperation| {
                matches!((&operation.call, operation.end), (RegisterCall::Read(_), Some((_, OperationOutcome::Ok))))
            };
            let stale = log.iter().rposition(is_read).expect("there are reads");
            log[stale].call = RegisterCall::Read(Some("first".into()));
            let super::super::RegisterVerdict::Violated(core) = super::super::judge(&log) else {
                panic!("seed {seed}: it is stale")
            };
            assert!(core.operations.len() <= 4, "seed {seed}: {core:?}");
            assert!(!core.hit_step_limit, "seed {seed}: {core:?}");
            assert!(core.steps < STEPS_MAX, "seed {seed}: {} steps", core.steps);
        }
    }
}
