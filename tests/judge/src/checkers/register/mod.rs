//! Judges histories of plain registers with compare-and-set, as Jepsen logs them.
//!
//! Values repeat and have no revision, so the search has more branches than on our own histories. It still takes a read
//! of the current value at once, and treats writes of unknown outcome with the same effect as one.

mod core;

use std::collections::{BTreeMap, HashMap};

use xxhash_rust::xxh3::xxh3_128;

use super::words::{counted, enough};
use crate::{
    consistency::linearizability::{
        search::{Model, Verdict, attempt},
        shrink::CUT_SHORT,
        steps::{Step, Steps},
    },
    history::{
        End,
        jepsen::{RegisterCall, RegisterOperation},
    },
};

pub use self::core::Core;

/// Steps after which the search is given up. A step takes about 100 ns.
pub const STEPS_MAX: u64 = 20_000_000;
/// Steps after which the search looks for a violation where it is stuck, before it goes on.
const FIRST_STEPS_MAX: u64 = 200_000;

/// The value of the register before any write.
const NIL: usize = 0;

/// The effect of a step on the register. Values are numbers, [`NIL`] among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Plain {
    Read(usize),
    Write(usize),
    Cas(usize, usize),
}

impl Model for Plain {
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

    fn looks(&self) -> bool {
        matches!(self, Self::Read(_))
    }

    fn rank(&self) -> Option<u64> {
        None
    }
}

/// The result of judging a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Judged {
    /// An order explains it.
    Ok,
    /// No order explains these.
    Violated(Core),
    /// The search was given up.
    Undecided,
}

/// Judges a history.
#[must_use]
pub fn judge(operations: &[RegisterOperation]) -> Judged {
    let all = steps(operations);
    for steps_max in [FIRST_STEPS_MAX, STEPS_MAX] {
        let found = attempt(&all, NIL, steps_max);
        if found.verdict == Verdict::Linearizable {
            return Judged::Ok;
        }
        if let Some(core) = core::find(operations, &found.furthest) {
            return Judged::Violated(core);
        }
        if found.verdict != Verdict::Undecided {
            let operations = operations.to_vec();
            let steps = found.steps;
            return Judged::Violated(Core { operations, is_cut_short: true, steps });
        }
    }
    Judged::Undecided
}

/// The value that registers hold before their first write.
#[derive(Clone, Debug, Default)]
pub enum Initial {
    /// Nobody has said it. It is `nil`, but many tests begin with 0, so a history that fits 0 is no violation.
    #[default]
    Assumed,
    /// This one; `None` is `nil`.
    Given(Option<String>),
}

/// Judges a history whose register holds this value at first.
fn judge_from(value: Option<&str>, operations: &[RegisterOperation]) -> Judged {
    let Some(value) = value else { return judge(operations) };
    let call = RegisterCall::Write(Some(value.to_owned()));
    let first = RegisterOperation { event: 1, lines: [0; 2], process: String::new(), call, end: Some((2, End::Ok)) };
    let later = operations.iter().map(|operation| RegisterOperation {
        event: operation.event + 2,
        end: operation.end.map(|(event, end)| (event + 2, end)),
        ..operation.clone()
    });
    judge(&std::iter::once(first).chain(later).collect::<Vec<_>>())
}

/// Judges each register up to the first violation. Returns the verdict on all, and a report for a terminal.
#[must_use]
pub fn judge_all(
    registers: &BTreeMap<Option<String>, Vec<RegisterOperation>>,
    initial: &Initial,
) -> (super::Verdict, String) {
    let ends = || registers.values().flatten().map(|operation| operation.end.map_or(End::Info, |(_, end)| end));
    let [ok, failed, unknown] = [End::Ok, End::Fail, End::Info].map(|kind| ends().filter(|end| *end == kind).count());
    let what = if registers.len() == 1 { "one register".into() } else { format!("{} registers", registers.len()) };
    let all = counted(ends().count(), "operation");
    let mut out = format!("history  {what}, {all}: {ok} ok, {failed} failed, {unknown} unknown\n");

    if ok == 0 {
        return (super::Verdict::Undecided, out + "verdict  UNDECIDED, which is no pass: no operation has succeeded\n");
    }

    // Writes alone fit any order, so a history has shown nothing if all its attempts to look have failed.
    let looks = || registers.values().flatten().filter(|operation| !matches!(operation.call, RegisterCall::Write(_)));
    if looks().next().is_some() && !looks().any(|operation| matches!(operation.end, Some((_, End::Ok)))) {
        let why = "no read and no compare-and-set has succeeded";
        return (super::Verdict::Undecided, out + &format!("verdict  UNDECIDED, which is no pass: {why}\n"));
    }

    let first_value = if let Initial::Given(value) = initial { value.as_deref() } else { None };
    let is_assumed = matches!(initial, Initial::Assumed);
    let mut undecided = None;
    for (key, operations) in registers {
        let of_key = key.as_ref().map(|key| format!(" of key {key}")).unwrap_or_default();
        match judge_from(first_value, operations) {
            Judged::Ok => {}
            Judged::Undecided => undecided = Some(format!("the search{of_key} was given up after {STEPS_MAX} steps")),
            Judged::Violated(_) if is_assumed && judge_from(Some("0"), operations) == Judged::Ok => {
                let doubt =
                    format!("the history{of_key} is right only if the register begins with 0, and not with nil");
                undecided = Some(format!("{doubt}; say which with --initial 0 or --initial nil"));
            }
            Judged::Violated(core) => {
                out += "verdict  VIOLATED: linearizability: no order of the operations explains every answer\n\n";
                out += &format!("{}:\n\n", enough(core.operations.len(), operations.len(), &of_key));
                core.operations.iter().for_each(|operation| out += &format!("  {operation}\n"));
                if core.is_cut_short {
                    out += &format!("\n{CUT_SHORT}\n");
                }
                if is_assumed {
                    out += "\nA register is taken to begin with nil; --initial sets another value.\n";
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

/// Events of the register, certain and possible.
fn steps(operations: &[RegisterOperation]) -> Steps<Plain> {
    let mut steps = Steps::default();
    let mut names = Names::default();
    for operation in operations {
        let effect = match &operation.call {
            RegisterCall::Read(value) => Plain::Read(names.number(value)),
            RegisterCall::Write(value) => Plain::Write(names.number(value)),
            RegisterCall::Cas(old, new) => Plain::Cas(names.number(old), names.number(new)),
        };
        let id = operation.event as u64;
        let from = operation.event as u64;
        match operation.end {
            Some((end, End::Ok)) => steps.must.push(Step { id, from, until: end as u64, effect }),
            Some((_, End::Fail)) => {}
            Some((_, End::Info)) | None if effect.looks() => {}
            Some((_, End::Info)) | None => steps.may.push(Step { id, from, until: u64::MAX, effect }),
        }
    }
    steps
}

#[derive(Default)]
struct Names<'a> {
    known: HashMap<&'a str, usize>,
}

impl<'a> Names<'a> {
    fn number(&mut self, value: &'a Option<String>) -> usize {
        let next = self.known.len() + 1;
        value.as_ref().map_or(0, |value| *self.known.entry(value).or_insert(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::jepsen::read;

    fn judged(text: &str) -> Judged {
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
        assert_eq!(then(":ok", 2), Judged::Ok);
        assert_eq!(then(":info", 1), Judged::Ok);
        assert_eq!(then(":info", 2), Judged::Ok);
        assert_eq!(then(":fail", 1), Judged::Ok);
        assert!(matches!(then(":fail", 2), Judged::Violated(_)));
        assert!(matches!(then(":ok", 1), Judged::Violated(_)));
        assert!(matches!(then(":info", 3), Judged::Violated(_)));
    }

    #[test]
    fn no_verdict_is_given_without_a_success_or_on_a_guessed_first_value() {
        use crate::checkers::Verdict::{Ok, Undecided, Violated};

        let verdict = |text: &str, initial| judge_all(&read(text).unwrap().registers, &initial).0;
        let given = |value: &str| Initial::Given(Some(value.to_owned()));
        assert_eq!(verdict("0 :invoke :write 1\n0 :info :write 1", Initial::Assumed), Undecided);
        let blind = "0 :invoke :write 1\n0 :ok :write 1\n0 :invoke :read nil\n0 :fail :read nil";
        assert_eq!(verdict(blind, Initial::Assumed), Undecided);

        let from_zero = "0 :invoke :cas [0 3]\n0 :ok :cas [0 3]\n0 :invoke :read nil\n0 :ok :read 3";
        assert_eq!(verdict(from_zero, Initial::Assumed), Undecided);
        assert_eq!(verdict(from_zero, given("0")), Ok);
        assert_eq!(verdict(from_zero, given("1")), Violated);
        assert_eq!(verdict(from_zero, Initial::Given(None)), Violated);
        assert_eq!(verdict(&from_zero.replace("read 3", "read 0"), Initial::Assumed), Violated);
    }

    #[test]
    fn the_counter_example_holds_what_is_needed() {
        let mut text = String::new();
        for turn in 0..40 {
            let value = turn % 5;
            text +=
                &format!("0 :invoke :write {value}\n0 :ok :write {value}\n1 :invoke :read nil\n1 :ok :read {value}\n");
        }
        assert_eq!(judged(&text), Judged::Ok);
        text += "2 :invoke :read nil\n2 :ok :read 3\n0 :invoke :write 1\n0 :ok :write 1\n";
        let Judged::Violated(core) = judged(&text) else { panic!("the last read is stale") };
        let shown: Vec<_> = core.operations.iter().map(ToString::to_string).collect();
        assert_eq!(
            shown,
            ["line 157: process 0 write 4 -> ok at line 158", "line 161: process 2 read -> ok 3 at line 162"]
        );
    }
}
