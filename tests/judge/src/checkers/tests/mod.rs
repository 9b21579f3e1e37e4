//! Tests each guarantee: a run that upholds it passes, and a run with an injected violation fails with the expected
//! counterexample.

mod anomalies;
mod cycles;
mod edn;

use std::assert_matches;

use super::*;
use crate::history::{
    History,
    run::{RunEvent, RunEventData},
};

fn run(history: &str) -> Run {
    Run { history: history.parse().unwrap(), ..Run::default() }
}

/// Checks a run, and returns each violated guarantee with the ids of the operations in its counterexample.
fn violations_of(run: &Run) -> Vec<(Guarantee, Vec<u64>)> {
    let judged = judge(run);
    let shown = |violated: &Counterexample| violated.operations.iter().map(|operation| operation.id).collect();
    judged.violations().map(|(guarantee, violated)| (guarantee, shown(violated))).collect()
}

fn assert_violated(history: &str, guarantee: Guarantee, shown: &[u64]) {
    let found = violations_of(&run(history));
    assert!(
        found.contains(&(guarantee, shown.to_vec())),
        "{found:?}\n{}",
        text::report(&run(history), &judge(&run(history)))
    );
}

const GOOD: &str = "\
0 c1 1@0 put k a sync 1/1/1 => 2@900 written 1 1/2/5
1 c2 3@1000 put j b sync 1/2/1 => 6@1900 written 2 1/2/6
2 c1 4@1000 get k linearizable => 5@1500 read 1:a at:2 age:0
3 c1 7@2000 put k c async 1/1/2 => 8@2100 accepted 1/2/9
4 c3 9@5000 get k stale => 10@5100 read 1:a at:2 age:4000
5 c3 11@5000 get k bounded:500 => 12@5100 read 3:c at:3 age:400
6 c1 13@6000 wait_durable 1/2/9 => 14@6100 durable
7 c1 15@6200 delete j if=rev:2 sync 1/1/3 => 16@6900 written 4 1/2/11
8 c2 17@7000 put j d sync 1/2/2 => 18@9000 failed Timeout Unknown
9 c1 19@7100 get j linearizable => 20@7200 read absent at:4 age:0
";

#[test]
fn a_valid_run_passes_and_every_guarantee_is_checked() {
    let mut run = run(&format!(
        "{GOOD}10 c9 31@9100 get k linearizable => 32@9200 read 3:c at:4 age:0\n\
                                11 c9 33@9100 get j linearizable => 34@9200 read 5:d at:5 age:0\n"
    ));
    run.events.push(RunEvent { from_micros: 9_050, until_micros: None, what: RunEventData::FinalReads { event: 30 } });
    let judged = judge(&run);
    assert_eq!(judged.verdict(), Verdict::Ok, "{}", text::report(&run, &judged));
    for finding in &judged.findings {
        let is_asked = matches!(finding.status, Status::Held(_));
        assert_eq!(is_asked, finding.guarantee != Guarantee::Values, "{finding:?}");
    }
    let report = text::report(&run, &judged);
    assert!(report.contains("verdict  ok: all 8 promises"), "{report}");
}

#[test]
fn non_linearizable_responses_are_a_violation() {
    assert_violated(
        "0 c1 1@0 put k a sync => 4@900 written 1\n\
                   1 c2 2@0 put k b sync => 3@800 written 2\n\
                   2 c2 5@1000 put k c sync => 6@1100 written 3\n\
                   3 c2 7@1200 get k linearizable => 8@1300 read 2:b age:0\n",
        Guarantee::Order,
        &[1, 2, 3],
    );
    // A stale read of an entry that was overwritten longer ago than the reported age.
    assert_violated(
        "0 c1 1@0 put k a sync => 2@100 written 1\n\
                   1 c1 3@200 put k b sync => 4@300 written 2\n\
                   2 c2 5@9000 get k stale => 6@9100 read 1:a age:500\n",
        Guarantee::Order,
        &[0, 1, 2],
    );
}

#[test]
fn the_halves_of_a_split_shard_have_independent_revisions() {
    let mut run = run("0 c1 1@0 put k a sync => 2@100 written 1 1/2/5\n\
         1 c1 3@200 put j b sync => 4@300 written 2 1/2/7\n\
         2 c1 5@400 put k c sync => 6@500 written 2 2/3/8\n");
    run.about.shards = 1;
    assert_eq!(violations_of(&run), []);
    run.about.shards = 2;
    assert_eq!(violations_of(&run), [(Guarantee::Revisions, vec![1, 2])]);
}

#[test]
fn revisions_are_checked_across_keys_if_tokens_identify_the_shard() {
    let history = |shard: u8| {
        format!(
            "0 c1 1@0 put k a sync => 2@100 written 7 1/2/5\n\
                 1 c1 3@200 put j b sync => 4@300 written 6 {shard}/2/6\n"
        )
    };
    assert_violated(&history(1), Guarantee::Revisions, &[0, 1]);
    assert_eq!(violations_of(&run(&history(2))), []);
    assert_violated(
        "0 c1 1@0 put k a sync => 3@100 written 7 1/2/5\n\
                   1 c2 2@0 put j b sync => 4@300 written 7 1/2/5\n",
        Guarantee::Revisions,
        &[0, 1],
    );
    assert_violated(
        "0 c1 1@0 put k a sync => 2@100 written 7 1/2/5\n\
                   1 c2 3@200 get k linearizable => 4@300 read 7:a at:6 age:0\n",
        Guarantee::Revisions,
        &[1],
    );
}

#[test]
fn a_non_monotonic_read_is_a_violation() {
    assert_violated(
        "0 c1 1@0 put k a sync => 2@100 written 1\n\
                   1 c1 3@200 put k b sync => 4@300 written 2\n\
                   2 c2 5@400 get k linearizable => 6@500 read 1:a age:0\n",
        Guarantee::Forward,
        &[1, 2],
    );
}

#[test]
fn a_write_applied_twice_or_despite_rejection_is_a_violation() {
    assert_violated(
        "0 c1 1@0 put k a sync => 9@100 failed Timeout Unknown\n\
                   1 c2 2@0 get k linearizable => 3@10 read 1:a age:0\n\
                   2 c2 4@20 get k linearizable => 5@30 read 2:a age:0\n",
        Guarantee::Once,
        &[0, 1, 2],
    );

    assert_violated(
        "0 c1 1@0 put k a sync => 2@100 failed Overloaded NotApplied\n\
                   1 c2 3@200 get k stale => 4@300 read 1:a age:0\n",
        Guarantee::Once,
        &[0, 1],
    );

    assert_violated("0 c2 3@200 get k stale => 4@300 read 1:a age:0\n", Guarantee::Once, &[0]);

    assert_violated(
        "0 c1 1@0 put k a sync => 2@100 written 1\n\
                   1 c2 3@200 get j linearizable => 4@300 read 1:a age:0\n",
        Guarantee::Once,
        &[0, 1],
    );

    assert_violated(
        "0 c1 1@0 put k a async => 2@100 accepted 1/2/5\n\
                   1 c1 3@200 wait_durable 1/2/5 => 4@300 lost\n\
                   2 c2 5@400 get k stale => 6@500 read 1:a age:0\n",
        Guarantee::Once,
        &[0, 1, 2],
    );

    assert_violated(
        "0 c1 1@0 put k a sync 1/7/3 => 2@100 written 1\n\
                   1 c1 3@200 put k b sync 1/7/3 => 4@300 written 2\n",
        Guarantee::Once,
        &[0, 1],
    );
}

#[test]
fn a_workload_that_writes_a_value_twice_is_undecided() {
    let history =
        "0 c1 1@0 put k a sync => 2@100 failed Overloaded NotApplied\n1 c1 3@200 put j a sync => 4@300 written 1\n";
    assert_eq!(judge(&run(history)).verdict(), Verdict::Undecided);
}

#[test]
fn a_write_missing_from_the_final_reads_is_a_violation() {
    let judged = |last: &str| {
        let mut run = run(&format!(
            "0 c1 1@0 put k a sync => 2@100 written 1\n\
                                    1 c1 3@200 put k b sync => 4@300 written 2\n{last}"
        ));
        run.events.push(RunEvent { from_micros: 400, until_micros: None, what: RunEventData::FinalReads { event: 5 } });
        run
    };
    let last = |found: &str| format!("2 c9 6@500 get k linearizable => 7@600 read {found} age:0\n");
    assert_eq!(violations_of(&judged(&last("2:b"))), []);
    for found in ["1:a", "absent"] {
        let broken = violations_of(&judged(&last(found)));
        assert!(broken.contains(&(Guarantee::Present, vec![1, 2])), "{broken:?}");
    }
    assert_eq!(judge(&judged("")).verdict(), Verdict::Undecided, "nobody looked");
    let deleted = "2 c1 5@320 delete k sync => never\n3 c9 6@500 get k linearizable => 7@600 read absent age:0\n";
    assert_eq!(violations_of(&judged(deleted)), []);
}

#[test]
fn an_async_loss_that_is_not_a_bounded_suffix_is_a_violation() {
    let accepted = "0 c1 1@0 put k a async => 2@100 accepted 1/2/5\n1 c1 3@200 put j b async => 4@300 accepted 1/2/6\n\
                    2 c1 5@400 wait_durable 1/2/5 => 6@500 lost\n";
    assert_eq!(violations_of(&run(accepted)), []);
    assert_violated(&format!("{accepted}3 c1 7@600 wait_durable 1/2/6 => 8@700 durable\n"), Guarantee::Suffix, &[2, 3]);
    assert_violated(&format!("{accepted}3 c1 7@600 get j stale => 8@700 read 3:b age:0\n"), Guarantee::Suffix, &[2, 3]);
    assert_violated(
        &format!("{accepted}3 c1 7@600 put i c sync => 8@700 written 9 1/2/7\n"),
        Guarantee::Suffix,
        &[2, 3],
    );
    assert_eq!(violations_of(&run(&format!("{accepted}3 c1 7@600 put i c sync => 8@700 written 9 1/3/7\n"))), []);
    let mut run = run(accepted);
    run.about.settings.async_commands_max = 1;
    assert_eq!(violations_of(&run), [(Guarantee::Suffix, vec![0, 1, 2])]);
}

#[test]
fn a_contradictory_wait_durable_response_is_a_violation() {
    let twice = "0 c1 1@0 put k a async => 2@100 accepted 1/2/5\n1 c1 3@200 wait_durable 1/2/5 => 4@300 durable\n\
                 2 c1 5@400 wait_durable 1/2/5 => 6@500 lost\n";
    assert_violated(twice, Guarantee::Durable, &[1, 2]);
    let written = "0 c1 1@0 put k a sync => 2@100 written 1 1/2/5\n1 c1 3@200 wait_durable 1/2/5 => 4@300 lost\n";
    assert_violated(written, Guarantee::Durable, &[0, 1]);
}

#[test]
fn a_read_older_than_reported_or_requested_is_a_violation() {
    assert_violated("0 c1 1@0 get k bounded:500 => 2@100 read absent age:501\n", Guarantee::Age, &[0]);
    let of_another_key = |called_micros: u64| {
        run(&format!(
            "0 c1 1@0 put k a sync => 2@100 written 1 1/2/5\n1 c1 3@200 put j b sync => 4@300 written 2 1/2/6\n\
                      2 c2 5@{called_micros} get k stale => 6@9000 read 1:a at:1 age:500\n"
        ))
    };
    assert_eq!(violations_of(&of_another_key(1_700)), [], "500 us and the clock's rounding before");
    assert_eq!(violations_of(&of_another_key(1_900)), [(Guarantee::Age, vec![1, 2])]);
    let mut drifting = of_another_key(1_900);
    drifting.about.settings.clock_drift_ppm = 500_000;
    assert_eq!(violations_of(&drifting), []);
}

#[test]
fn lost_or_duplicated_list_and_counter_updates_are_violations() {
    let judged = |workload: &str, history: &str| {
        let mut run = run(history);
        run.about.workload = workload.into();
        violations_of(&run)
            .into_iter()
            .filter(|(guarantee, _)| *guarantee == Guarantee::Values)
            .map(|(_, shown)| shown)
            .collect::<Vec<_>>()
    };

    let list = |last: &str| {
        format!(
            "0 c1 1@0 put k a sync => 2@100 written 1\n1 c1 3@200 put k a,b if=rev:1 sync => 4@300 written 2\n\
                 2 c2 5@400 get k linearizable => 6@500 read 9:{last} age:0\n"
        )
    };
    assert_eq!(judged("append", &list("a,b,c")), Vec::<Vec<u64>>::new());
    assert_eq!(judged("append", &list("a,c")), [[1, 2]]);
    assert_eq!(judged("append", &list("b,a,c")), [[1, 2]]);
    assert_eq!(judged("append", &list("a,b,a")), [[2]]);

    let counter = |last: &str| list(last).replace(" a ", " 1/a ").replace(" a,b ", " 2/b ");
    let third = "3 c3 7@600 put k 3/c sync => never\n";
    assert_eq!(judged("counter", &(counter("3/c") + third)), Vec::<Vec<u64>>::new());
    assert_eq!(judged("counter", &counter("3/c")), [[2]], "nobody can have counted so far");
    assert_eq!(judged("counter", &counter("1/c")), [[1, 2]]);
    assert_eq!(judged("counter", &counter("x")), [[2]]);
    assert_eq!(judged("counter", &counter("2/c").replace("2/b", "1/b")), [[0, 1]]);
}

#[test]
fn a_synthetic_run_passes_and_fails_with_one_response_changed() {
    let params = generate::RunParams { operations: 4_000, clients: 16, keys: 10, unknown_percent: 5, seed: 7 };
    let good = generate::run(params);
    let judged = judge(&good);
    assert_eq!(judged.verdict(), Verdict::Ok, "{}", text::report(&good, &judged));
    assert_eq!(good, generate::run(params), "the same seed gives the same run");
    let mut operations = good.history.operations().to_vec();
    // Give a late get of a key the response of an early one.
    let is_latest = |operation: &Operation| operation.to_string().contains(" linearizable => ");
    let late = operations
        .iter()
        .rposition(|operation| is_latest(operation) && operation.to_string().contains("read "))
        .unwrap();
    let early = operations
        .iter()
        .position(|early| early.call == operations[late].call && early.to_string().contains(":v"))
        .unwrap();
    let answer = operations[early].completed.clone().unwrap().1;
    operations[late].completed.as_mut().unwrap().1 = answer;
    let bad = Run { history: History::from_operations(operations), ..good };
    let judged = judge(&bad);
    let shown = judged.violations().find(|(guarantee, _)| *guarantee == Guarantee::Order).unwrap().1;
    assert!((2..=3).contains(&shown.operations.len()), "{}", text::report(&bad, &judged));
}

#[test]
fn a_search_that_hits_its_step_limit_does_not_pass() {
    // The history is not linearizable, but proving that requires trying all subsets of the writes with an unknown
    // outcome.
    let mut history = "80 c1 1@0 put k u sync => never\n".to_owned();
    for i in 0..40 {
        history += &format!("{i} c{i} {}@0 put k v{i} if=rev:{} sync => never\n", i + 2, i + 20);
    }
    history +=
        "90 c90 90@5 put k w sync => 91@6 written 99\n91 c90 92@7 get k linearizable => 93@8 read absent age:0\n";
    let run = run(&history);
    let settings = &run.about.settings;
    let status = order::judge_within(run.history.operations(), &Index::of(&run.history), settings, 10_000);
    assert_matches!(&status, Status::Undecided(why) if why.contains("41 of them writes of unknown outcome"));
    let judged = CheckResults { findings: vec![Finding { guarantee: Guarantee::Order, status }] };
    assert_eq!(judged.verdict(), Verdict::Undecided);
}
