//! Checks linearizability of plain compare-and-set register histories, as logged by Jepsen.
//!
//! Values can repeat and have no revisions, so the search branches more than on kv's own histories. It still applies a
//! read of the current value immediately, and treats writes with an unknown outcome and the same effect as
//! interchangeable. It ignores writes with an unknown outcome whose value no operation can have observed.

mod core;

use std::collections::{BTreeMap, HashMap, HashSet};

use xxhash_rust::xxh3::xxh3_128;

use super::formatting::{counted, counterexample_intro};
use crate::{
    consistency::linearizability::{
        search::{Model, Verdict, attempt},
        shrink::STEP_LIMIT_NOTE,
        steps::{Step, Steps},
    },
    history::{
        OperationOutcome,
        jepsen::{RegisterCall, RegisterOperation},
    },
};

pub use self::core::MinimalHistory;

/// Maximum number of steps in the linearizability search for a register. A step takes about 100 ns.
pub const STEPS_MAX: u64 = 20_000_000;
/// Step limit for a quick first pass of the linearizability search. If that pass hits the limit, the checker looks for
/// a violation near the operation where it got stuck, before running the full search.
const FIRST_STEPS_MAX: u64 = 200_000;

/// The interned value `nil`, which a register holds before any write.
const NIL: usize = 0;

/// The effect of an operation on a register. Values are interned as numbers, including [`NIL`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RegisterEffect {
    Read(usize),
    Write(usize),
    Cas(usize, usize),
}

impl Model for RegisterEffect {
    type State = usize;

    fn after(&self, state: usize) -> Option<usize> {
        match *self {
            Self::Read(value) => (value == state).then_some(state),
            Self::Write(value) => Some(value),
            Self::Cas(old, new) => (old == state).then_some(new),
        }
    }

    fn hash(state: &usize) -> u128 {
        xxh3_128(&(*state as u64).to_le_bytes())
    }

    fn is_read_only(&self) -> bool {
        matches!(self, Self::Read(_))
    }

    fn rank(&self) -> Option<u64> {
        None
    }

    fn overwrites(&self) -> bool {
        matches!(self, Self::Write(_))
    }
}

/// The result of checking a register's history for linearizability.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterVerdict {
    /// The history is linearizable.
    Ok,
    /// The history is not linearizable, as the contained operations show.
    Violated(MinimalHistory),
    /// The search hit its step limit without reaching a result.
    Undecided,
}

/// Checks whether the history of a register that starts as `nil` is linearizable.
#[must_use]
pub fn judge(operations: &[RegisterOperation]) -> RegisterVerdict {
    let all = steps(operations);
    for steps_max in [FIRST_STEPS_MAX, STEPS_MAX] {
        let found = attempt(&all, NIL, steps_max);
        if found.verdict == Verdict::Linearizable {
            return RegisterVerdict::Ok;
        }
        if let Some(core) = core::find(operations, &found.furthest) {
            return RegisterVerdict::Violated(core);
        }
        if found.verdict != Verdict::Undecided {
            let operations = operations.to_vec();
            let steps = found.steps;
            return RegisterVerdict::Violated(MinimalHistory { operations, hit_step_limit: true, steps });
        }
    }
    RegisterVerdict::Undecided
}

/// The value that registers hold before their first write.
#[derive(Clone, Debug, Default)]
pub enum InitialValue {
    /// No initial value was specified, so registers are assumed to start as `nil`. Many Jepsen tests start them at 0
    /// instead, so a history that is only linearizable from 0 is reported as undecided, not as a violation.
    #[default]
    Assumed,
    /// The initial value was specified explicitly. `None` means `nil`.
    Given(Option<String>),
}

/// Checks whether the history of a register with the initial `value` is linearizable.
fn judge_from(value: Option<&str>, operations: &[RegisterOperation]) -> RegisterVerdict {
    let Some(value) = value else { return judge(operations) };
    let call = RegisterCall::Write(Some(value.to_owned()));
    let first = RegisterOperation {
        event: 1,
        lines: [0; 2],
        process: String::new(),
        call,
        end: Some((2, OperationOutcome::Ok)),
    };
    let later = operations.iter().map(|operation| RegisterOperation {
        event: operation.event + 2,
        end: operation.end.map(|(event, end)| (event + 2, end)),
        ..operation.clone()
    });
    judge(&std::iter::once(first).chain(later).collect::<Vec<_>>())
}

/// Checks each register for linearizability, stopping at the first violation. Returns the overall result and a report
/// for the terminal.
#[must_use]
pub fn judge_all(
    registers: &BTreeMap<Option<String>, Vec<RegisterOperation>>,
    initial: &InitialValue,
) -> (super::Verdict, String) {
    let ends =
        || registers.values().flatten().map(|operation| operation.end.map_or(OperationOutcome::Info, |(_, end)| end));
    let [ok, failed, unknown] = [OperationOutcome::Ok, OperationOutcome::Fail, OperationOutcome::Info]
        .map(|kind| ends().filter(|end| *end == kind).count());
    let what = if registers.len() == 1 { "one register".into() } else { format!("{} registers", registers.len()) };
    let all = counted(ends().count(), "operation");
    let mut out = format!("history  {what}, {all}: {ok} ok, {failed} failed, {unknown} unknown\n");

    if ok == 0 {
        return (super::Verdict::Undecided, out + "verdict  UNDECIDED, which is no pass: no operation has succeeded\n");
    }

    // Writes alone are consistent with any order, so a history proves nothing if none of its reads and compare-and-sets
    // succeeded.
    let observers =
        || registers.values().flatten().filter(|operation| !matches!(operation.call, RegisterCall::Write(_)));
    if observers().next().is_some()
        && !observers().any(|operation| matches!(operation.end, Some((_, OperationOutcome::Ok))))
    {
        let why = "no read and no compare-and-set has succeeded";
        return (super::Verdict::Undecided, out + &format!("verdict  UNDECIDED, which is no pass: {why}\n"));
    }

    let first_value = if let InitialValue::Given(value) = initial { value.as_deref() } else { None };
    let is_assumed = matches!(initial, InitialValue::Assumed);
    let mut undecided = None;
    for (key, operations) in registers {
        let of_key = key.as_ref().map_or_default(|key| format!(" of key {key}"));
        match judge_from(first_value, operations) {
            RegisterVerdict::Ok => {}
            RegisterVerdict::Undecided => {
                undecided = Some(format!("the search{of_key} was abandoned after {STEPS_MAX} steps"))
            }
            RegisterVerdict::Violated(_) if is_assumed && judge_from(Some("0"), operations) == RegisterVerdict::Ok => {
                let doubt = format!("the history{of_key} is valid only if the register starts at 0, not nil");
                undecided = Some(format!("{doubt}; say which with --initial 0 or --initial nil"));
            }
            RegisterVerdict::Violated(core) => {
                out += "verdict  VIOLATED: linearizability: no order of the operations explains every answer\n\n";
                out += &format!("{}:\n\n", counterexample_intro(core.operations.len(), operations.len(), &of_key));
                core.operations.iter().for_each(|operation| out += &format!("  {operation}\n"));
                if core.hit_step_limit {
                    out += &format!("\n{STEP_LIMIT_NOTE}\n");
                }
                if is_assumed {
                    out += "\nRegisters are assumed to start at nil; --initial sets another value.\n";
                }
                return (super::Verdict::Violated, out);
            }
        }
    }

    if let Some(why) = undecided {
        return (super::Verdict::Undecided, out + &format!("verdict  UNDECIDED, which is no pass: {why}\n"));
    }
    (super::Verdict::Ok, out + "verdict  ok: linearizability: some order of the operations explains every answer\n")
}

/// Converts register operations into search steps: those that must take effect and those that may.
fn steps(operations: &[RegisterOperation]) -> Steps<RegisterEffect> {
    let mut steps = Steps::default();
    let mut names = ValueInterner::default();
    for operation in operations {
        let effect = match &operation.call {
            RegisterCall::Read(value) => RegisterEffect::Read(names.number(value)),
            RegisterCall::Write(value) => RegisterEffect::Write(names.number(value)),
            RegisterCall::Cas(old, new) => RegisterEffect::Cas(names.number(old), names.number(new)),
        };
        let id = operation.event as u64;
        let from = operation.event as u64;
        match operation.end {
            Some((end, OperationOutcome::Ok)) => steps.must.push(Step { id, from, until: end as u64, effect }),
            Some((_, OperationOutcome::Fail)) => {}
            Some((_, OperationOutcome::Info)) | None if effect.is_read_only() => {}
            Some((_, OperationOutcome::Info)) | None => steps.may.push(Step { id, from, until: u64::MAX, effect }),
        }
    }
    drop_unobserved(&mut steps);
    steps
}

/// Removes each write whose outcome is unknown and whose value was never observed. A value counts as observed if a
/// successful operation saw it, or if compare-and-sets with an unknown outcome could have turned it into such a value.
///
/// This doesn't change whether the history is linearizable. None of the remaining operations depends on a removed
/// write, so a valid order stays valid without those writes.
fn drop_unobserved(steps: &mut Steps<RegisterEffect>) {
    let mut sources: HashMap<usize, Vec<usize>> = HashMap::new();
    for step in &steps.may {
        if let RegisterEffect::Cas(old, new) = step.effect {
            sources.entry(new).or_default().push(old);
        }
    }

    let found = |step: &Step<RegisterEffect>| match step.effect {
        RegisterEffect::Read(value) | RegisterEffect::Cas(value, _) => Some(value),
        RegisterEffect::Write(_) => None,
    };
    let mut pending: Vec<_> = steps.must.iter().filter_map(found).collect();
    let mut observed = HashSet::new();
    while let Some(value) = pending.pop() {
        observed.insert(value);
        pending.extend(sources.remove(&value).unwrap_or_default());
    }

    steps.may.retain(|step| matches!(step.effect, RegisterEffect::Write(new) | RegisterEffect::Cas(_, new) if observed.contains(&new)));
}

#[derive(Default)]
struct ValueInterner<'a> {
    known: HashMap<&'a str, usize>,
}

impl<'a> ValueInterner<'a> {
    fn number(&mut self, value: &'a Option<String>) -> usize {
        let next = self.known.len() + 1;
        value.as_ref().map_or(0, |value| *self.known.entry(value).or_insert(next))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::history::jepsen::read;

    fn judged(text: &str) -> RegisterVerdict {
        judge(&read(text).unwrap().registers[&None])
    }

    #[test]
    fn a_failed_compare_and_set_did_not_happen_and_one_with_info_may_have() {
        let then = |end: &str, found: u8| {
            judged(&format!(
                "0 :invoke :write 1\n0 :ok :write 1\n1 :invoke :cas [1 2]\n1 {end} :cas [1 2]\n\
                 2 :invoke :read nil\n2 :ok :read {found}\n"
            ))
        };
        assert_eq!(then(":ok", 2), RegisterVerdict::Ok);
        assert_eq!(then(":info", 1), RegisterVerdict::Ok);
        assert_eq!(then(":info", 2), RegisterVerdict::Ok);
        assert_eq!(then(":fail", 1), RegisterVerdict::Ok);
        assert_matches!(then(":fail", 2), RegisterVerdict::Violated(_));
        assert_matches!(then(":ok", 1), RegisterVerdict::Violated(_));
        assert_matches!(then(":info", 3), RegisterVerdict::Violated(_));
    }

    /// Returns a Jepsen log of 40 operations that all time out. `call` formats each operation, given a number from 100
    /// to 139.
    fn timeouts(call: impl Fn(u32) -> String) -> String {
        (100..140).map(|n| format!("{n} :invoke {0}\n{n} :info {0}\n", call(n))).collect()
    }

    fn read_of(value: u32) -> String {
        format!("3 :invoke :read nil\n3 :ok :read {value}\n")
    }

    #[test]
    fn many_timed_out_writes_do_not_prevent_a_verdict() {
        let race = "1 :invoke :write 1\n2 :invoke :write 2\n1 :ok :write 1\n2 :ok :write 2\n";
        let writes = timeouts(|n| format!(":write {n}"));
        let chains = writes.clone() + &timeouts(|n| format!(":cas [{n} {}]", n + 1));
        let later_reads: String = (100..140).map(read_of).collect();

        for (before, after) in [(&writes, ""), (&chains, ""), (&writes, &later_reads)] {
            for found in [1, 2] {
                let start = format!("{before}{race}{}", read_of(found));
                assert_eq!(judged(&format!("{start}{after}")), RegisterVerdict::Ok);
                let stale = format!("{start}{}{after}", read_of(3 - found));
                assert_matches!(judged(&stale), RegisterVerdict::Violated(_), "{stale}");
            }
        }
    }

    #[test]
    fn a_timed_out_write_is_kept_only_if_an_operation_can_observe_it() {
        let history = timeouts(|n| format!(":write {n}")) + "1 :invoke :cas [107 1]\n1 :info :cas [107 1]\n";
        let kept = |text: &str| -> Vec<RegisterEffect> {
            steps(&read(text).unwrap().registers[&None]).may.iter().map(|step| step.effect).collect()
        };
        assert_eq!(kept(&history), []);
        assert_matches!(kept(&(history + &read_of(1)))[..], [RegisterEffect::Write(value), RegisterEffect::Cas(old, _)] if value == old);
    }

    /// Returns whether the `remaining` operations are linearizable from `value`, by trying every order without any of
    /// the real search's optimizations.
    fn has_order(remaining: &[&RegisterOperation], value: &Option<String>) -> bool {
        let ends =
            remaining.iter().filter_map(|operation| operation.end.filter(|(_, end)| *end == OperationOutcome::Ok));
        let Some(first_end) = ends.map(|(event, _)| event).min() else { return true };
        remaining.iter().filter(|next| next.event < first_end).any(|next| {
            let after = match &next.call {
                RegisterCall::Read(found) => (found == value).then_some(value),
                RegisterCall::Write(new) => Some(new),
                RegisterCall::Cas(old, new) => (old == value).then_some(new),
            };
            let others: Vec<_> = remaining.iter().copied().filter(|other| other.event != next.event).collect();
            after.is_some_and(|after| has_order(&others, after))
        })
    }

    #[test]
    fn verdicts_on_random_histories_match_an_exhaustive_search() {
        let mut valid = 0;
        for seed in 0..4_000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let value = |rng: &mut fastrand::Rng| Some(rng.u8(0..4)).filter(|n| *n > 0).map(|n| n.to_string());
            let operation = |number: usize| {
                let call = match rng.u8(0..3) {
                    0 => RegisterCall::Read(value(&mut rng)),
                    1 => RegisterCall::Write(value(&mut rng)),
                    _ => RegisterCall::Cas(value(&mut rng), value(&mut rng)),
                };
                let is_unknown = !matches!(call, RegisterCall::Read(_)) && rng.u8(0..3) > 0;
                // All events are distinct, and an operation overlaps with up to two later ones.
                let event = 10 * number;
                let end = (
                    event + 10 * rng.usize(0..3) + number + 1,
                    if is_unknown { OperationOutcome::Info } else { OperationOutcome::Ok },
                );
                RegisterOperation { event, lines: [event; 2], process: number.to_string(), call, end: Some(end) }
            };
            let history: Vec<_> = (0..8).map(operation).collect();

            let is_valid = has_order(&history.iter().collect::<Vec<_>>(), &None);
            match judge(&history) {
                RegisterVerdict::Ok => assert!(is_valid, "seed {seed}"),
                RegisterVerdict::Violated(_) => assert!(!is_valid, "seed {seed}"),
                RegisterVerdict::Undecided => panic!("seed {seed} is undecided"),
            }
            valid += usize::from(is_valid);
        }
        assert!((500..3_500).contains(&valid), "{valid} histories are valid");
    }

    #[test]
    fn no_verdict_is_given_without_a_success_or_on_a_guessed_first_value() {
        use crate::checkers::Verdict::{Ok, Undecided, Violated};

        let verdict = |text: &str, initial| judge_all(&read(text).unwrap().registers, &initial).0;
        let given = |value: &str| InitialValue::Given(Some(value.to_owned()));
        assert_eq!(verdict("0 :invoke :write 1\n0 :info :write 1", InitialValue::Assumed), Undecided);
        let blind = "0 :invoke :write 1\n0 :ok :write 1\n0 :invoke :read nil\n0 :fail :read nil";
        assert_eq!(verdict(blind, InitialValue::Assumed), Undecided);

        let from_zero = "0 :invoke :cas [0 3]\n0 :ok :cas [0 3]\n0 :invoke :read nil\n0 :ok :read 3";
        assert_eq!(verdict(from_zero, InitialValue::Assumed), Undecided);
        assert_eq!(verdict(from_zero, given("0")), Ok);
        assert_eq!(verdict(from_zero, given("1")), Violated);
        assert_eq!(verdict(from_zero, InitialValue::Given(None)), Violated);
        assert_eq!(verdict(&from_zero.replace("read 3", "read 0"), InitialValue::Assumed), Violated);
    }

    #[test]
    fn the_counter_example_holds_what_is_needed() {
        let mut text = String::new();
        for turn in 0..40 {
            let value = turn % 5;
            text +=
                &format!("0 :invoke :write {value}\n0 :ok :write {value}\n1 :invoke :read nil\n1 :ok :read {value}\n");
        }
        assert_eq!(judged(&text), RegisterVerdict::Ok);
        text += "2 :invoke :read nil\n2 :ok :read 3\n0 :invoke :write 1\n0 :ok :write 1\n";
        let RegisterVerdict::Violated(core) = judged(&text) else { panic!("the last read is stale") };
        let shown: Vec<_> = core.operations.iter().map(ToString::to_string).collect();
        assert_eq!(
            shown,
            ["line 157: process 0 write 4 -> ok at line 158", "line 161: process 2 read -> ok 3 at line 162"]
        );
    }
}
