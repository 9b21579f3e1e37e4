//! Tests that each anomaly is classified correctly, and that the result matches a brute-force search over all orders.

use std::collections::BTreeSet;

use super::*;
use crate::history::{Moment, jepsen};

fn verdict(history: &[Transaction]) -> String {
    match judge(history) {
        Status::Violated(violated) => violated.anomaly.unwrap().name(),
        Status::Held(_) => "ok".into(),
        _ => "undecided".into(),
    }
}

/// Parses a history from a compact notation: `|` separates concurrent transactions, and `;` waits for them to complete.
/// Transactions complete with `:ok` unless they are prefixed with another outcome.
fn history(text: &str) -> Vec<Transaction> {
    let mut log = String::new();
    for group in text.replace("[a ", "[:append ").replace("[r ", "[:r ").split(';') {
        let mut ends = String::new();
        for (process, text) in group.split('|').enumerate() {
            let (end, steps) = text.split_at(text.find('[').unwrap());
            log += &format!("{process} :invoke :txn [{steps}]\n");
            ends += &format!("{process} {} :txn [{steps}]\n", if end.trim().is_empty() { ":ok" } else { end });
        }
        log += &ends;
    }
    jepsen::read(&log).unwrap().transactions
}

#[test]
fn each_anomaly_gets_its_name() {
    for (name, text) in [
        ("ok", "[r x nil] [a x 1] [r x [1]] | [r x []]; [r x [1]] [a x 2] | [a x 3]"),
        ("ok", ":info [a x 1]; [r x []]; [r x [1]]"),
        ("ok", ":fail [a x 1]; [a x 1]; [r x [1]]"),
        ("G0", "[a x 1] [a y 1] | [a x 2] [a y 2]; [r x [1 2]] [r y [2 1]]"),
        ("G1a", ":fail [a x 1]; [r x [1]]"),
        ("G1b", "[a x 1] [a x 2] | [r x [1]]"),
        ("G1c", "[a x 1] [r y [1]] | [a y 1] [r x [1]]"),
        ("G-single", "[a x 1] [a y 1] | [r x [1]] [r y []]"),
        ("G-single", ":info [a x 1] [a y 1]; [r x [1]] [r y []]"),
        ("G2", "[r x []] [a y 1] | [r y []] [a x 1]"),
        ("G2", "[r x []] [a x 1] | [r x []] [a x 2]"),
        ("G0-realtime", "[a x 1]; [a x 2]; [r x [2 1]]"),
        ("G1c-realtime", "[r x [1]]; [a x 1]"),
        ("G-single-realtime", "[a x 1]; [r x []]"),
        ("duplicate-elements", "[a x 1]; [r x [1 1]]"),
        ("incompatible-order", "[a x 1] | [a x 2] | [r x [1]] | [r x [2]]"),
        ("internal", "[a x 1] [r x []]"),
        ("internal", "[r x [1]] [a x 1]"),
        ("garbage-read", "[r x [:what]]"),
        ("undecided", "[a x 1]; [a x 1]"),
        ("undecided", ":info [a x 1]"),
    ] {
        assert_eq!(verdict(&history(text)), name, "{text}");
    }
}

#[test]
fn a_cycle_is_short_and_explained() {
    let mut history = history("[r x []] [a y 1]; [a x 1]; [a z 1]; [a z 2]; [r y []]");
    history[0].completed = Some((Moment { event: 99, micros: 0 }, OperationOutcome::Ok));

    let Status::Violated(violated) = judge(&history) else { panic!("no order explains it") };
    let anomaly = violated.anomaly.unwrap();
    assert_eq!(anomaly.name(), "G2-realtime");
    assert_eq!(
        anomaly.explanation,
        [
            "T1 ended before T4 began",
            "T4 read key y without 1, which T0 appended",
            "T0 read key x without 1, which T1 appended"
        ]
    );
}

#[test]
fn one_stale_read_keeps_its_name_among_many_harmless_anti_dependencies() {
    let harmless: Vec<_> = (0..1_500).map(|key| format!("[r {key} []] | [a {key} 1]")).collect();
    assert_eq!(verdict(&history(&format!("[a x 1]; {}; [r x []]", harmless.join(";")))), "G-single-realtime");
}

type State = BTreeMap<Name, Vec<Element>>;

/// Executes `steps` against `state`, and returns them with the results of the reads filled in.
fn execute(steps: &[Step], state: &mut State) -> Vec<Step> {
    let mut steps = steps.to_vec();
    for step in &mut steps {
        let list = state.entry(step.key().clone()).or_default();
        match step {
            Step::Append(_, element) => list.push(element.clone()),
            Step::Read(_, read) => read.clone_from(list),
        }
    }
    steps
}

fn has_order(left: &[&Transaction], state: &State) -> bool {
    let committed = || left.iter().filter(|transaction| transaction.outcome() == OperationOutcome::Ok);
    let may_be_next = |next: &&Transaction| {
        if next.outcome() == OperationOutcome::Fail
            || committed().any(|other| other.completed.unwrap().0 < next.invoked)
        {
            return false;
        }
        let mut state = state.clone();
        let rest: Vec<_> = left.iter().copied().filter(|other| other.id != next.id).collect();
        (execute(&next.steps, &mut state) == next.steps || next.outcome() == OperationOutcome::Info)
            && has_order(&rest, &state)
    };
    committed().next().is_none() || left.iter().any(may_be_next)
}

/// Generates the history of a faulty store that occasionally interleaves transactions, misreports outcomes, or corrupts
/// a list.
fn random_history(random: &mut fastrand::Rng) -> Vec<Transaction> {
    let mut history = Vec::new();
    let mut schedule = Vec::new();
    for node in 0..random.usize(2..7) {
        let id = node as u64;
        let invoked = Moment { event: 2 * (id + random.u64(..4)), micros: 0 };
        let answered = Moment { event: invoked.event + 2 * random.u64(..5) + 1, micros: 0 };
        let end = [OperationOutcome::Fail, OperationOutcome::Info, OperationOutcome::Info]
            .get(random.usize(..12))
            .copied()
            .unwrap_or(OperationOutcome::Ok);
        let completed = Some((answered, end));
        history.push(Transaction { id, line: None, client: id, invoked, completed, steps: Vec::new() });
        schedule.extend(vec![node; random.usize(1..4)]);
    }
    let mixed_from = random.usize(..=schedule.len());
    random.shuffle(&mut schedule[mixed_from..]);

    let mut state = State::new();
    for (number, node) in (0..).zip(schedule) {
        let key = Name::from(["x", "y"][random.usize(..2)]);
        let step = if random.bool() { Step::Append(key, Element::Number(number)) } else { Step::Read(key, Vec::new()) };
        let is_lost = history[node].outcome() != OperationOutcome::Ok && random.bool();
        let mut step = if is_lost { step } else { execute(&[step], &mut state).remove(0) };
        if let Step::Read(_, list) = &mut step {
            match random.u8(..30) {
                0 => random.shuffle(list),
                1 => list.push(Element::Number(random.i64(0..8))),
                2..5 => list.truncate(random.usize(..=list.len())),
                _ => {}
            }
        }
        history[node].steps.push(step);
    }
    history
}

#[test]
fn the_verdict_is_that_of_brute_force() {
    let mut verdicts = BTreeSet::new();
    for seed in 0..6_000 {
        let history = random_history(&mut fastrand::Rng::with_seed(seed));
        let verdict = verdict(&history);
        let is_valid = has_order(&history.iter().collect::<Vec<_>>(), &State::new());
        assert_eq!(["ok", "undecided"].contains(&verdict.as_str()), is_valid, "seed {seed}: {verdict}: {history:#?}");
        verdicts.insert(verdict);
    }
    assert!(verdicts.len() >= 15, "the histories are too much alike: {verdicts:?}");
}
