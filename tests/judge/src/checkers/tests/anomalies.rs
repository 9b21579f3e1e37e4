//! Known consistency anomalies, each as a small history that must violate some guarantee, along with similar histories
//! that are legal.
//!
//! The individual checkers are tested in the parent `tests` module. These tests only verify that each anomaly is
//! detected, and under which guarantee.

use crate::{
    checkers::*,
    history::{
        History,
        run::{RunEvent, RunEventData},
    },
};

fn run(history: &str) -> Run {
    Run { history: history.parse().unwrap(), ..Run::default() }
}

#[track_caller]
fn assert_bad(guarantee: Guarantee, history: &str) {
    let run = run(history);
    let judged = judge(&run);
    assert!(judged.violations().any(|(broken, _)| broken == guarantee), "{}", text::report(&run, &judged));
}

#[track_caller]
fn assert_good(history: &str) {
    let run = run(history);
    let judged = judge(&run);
    assert_eq!(judged.verdict(), Verdict::Ok, "{}", text::report(&run, &judged));
}

/// A history with two sequential puts to the same key.
const TWO_PUTS: &str = "0 c1 1@0 put k a sync => 2@100 written 1\n1 c1 3@200 put k b sync => 4@300 written 2\n";

fn after_two_puts(then: &str) -> String {
    format!("{TWO_PUTS}2 c2 5@400 {then}\n")
}

#[test]
fn stale_reads_and_reads_from_the_future() {
    for guarantee in [Guarantee::Order, Guarantee::Forward] {
        assert_bad(guarantee, &after_two_puts("get k linearizable => 6@500 read 1:a age:0"));
    }
    assert_bad(Guarantee::Order, &after_two_puts("get k linearizable => 6@500 read absent age:0"));
    assert_bad(
        Guarantee::Order,
        "0 c1 1@0 get k stale => 2@9 read 1:a age:9\n1 c1 3@200 put k a sync => 4@300 written 1\n",
    );
    assert_good(&after_two_puts("get k linearizable => 6@500 read 2:b age:0"));
    assert_good(&after_two_puts("get k stale => 6@500 read 1:a age:400"));
    // With stale reads, a client may observe an older state after a newer one.
    assert_good(&format!(
        "{}3 c2 7@500 get k stale => 8@600 read 1:a age:500\n",
        after_two_puts("get k stale => 6@500 read 2:b age:10")
    ));
    assert_good(&after_two_puts("get k linearizable => never"));
}

#[test]
fn lost_updates_and_conditions_that_were_not_met() {
    for wrong in ["put k c if=rev:1 sync", "put k c if=absent sync", "delete k if=rev:1 sync", "put k c if=rev:9 sync"]
    {
        assert_bad(Guarantee::Order, &after_two_puts(&format!("{wrong} => 6@500 written 3")));
        assert_good(&after_two_puts(&format!("{wrong} => 6@500 failed Conflict NotApplied current:2")));
    }
    for refused in [
        "put k c if=rev:2 sync => 6@500 failed Conflict NotApplied current:2",
        "put k c if=rev:3 sync => 6@500 failed Conflict NotApplied current:1",
        "put k c if=rev:3 sync => 6@500 failed Conflict NotApplied current:0",
    ] {
        assert_bad(Guarantee::Order, &after_two_puts(refused));
    }
}

#[test]
fn wrong_previous_entries_and_revisions_in_write_responses() {
    for wrong in ["written 3 absent", "written 3 entry:1:a", "written 2 entry:2:b", "written 0", "written 1"] {
        assert_bad(Guarantee::Order, &after_two_puts(&format!("put k c previous sync => 6@500 {wrong}")));
    }
    for wrong in ["written 0 entry:2:b", "written 0", "written 3 absent", "written 2", "written 1"] {
        assert_bad(Guarantee::Order, &after_two_puts(&format!("delete k previous sync => 6@500 {wrong}")));
    }
    assert_good(&after_two_puts("put k c previous sync => 6@500 written 7 entry:2:b"));
    assert_good(&after_two_puts("delete k previous sync => 6@500 written 7 entry:2:b"));
    // The key is already absent, so the delete changes nothing.
    let absent = "0 c1 1@0 get k linearizable => 2@100 read absent age:0\n1 c1 3@200 delete k sync => 4@300 written";
    assert_bad(Guarantee::Order, &format!("{absent} 3\n"));
    assert_good(&format!("{absent} 0\n"));
}

#[test]
fn failed_writes_that_take_effect() {
    let refused = "failed Overloaded NotApplied";
    assert_bad(
        Guarantee::Order,
        &format!(
            "{}3 c2 7@600 get k linearizable => 8@700 read absent age:0\n",
            after_two_puts(&format!("delete k sync => 6@500 {refused}"))
        ),
    );
    for guarantee in [Guarantee::Order, Guarantee::Once] {
        assert_bad(
            guarantee,
            &format!(
                "{}3 c2 7@600 get k linearizable => 8@700 read 3:c age:0\n",
                after_two_puts(&format!("put k c sync => 6@500 {refused}"))
            ),
        );
    }
    assert_good(&format!(
        "{}3 c2 7@600 get k linearizable => 8@700 read 2:b age:0\n",
        after_two_puts(&format!("delete k sync => 6@500 {refused}"))
    ));
}

#[test]
fn writes_of_unknown_outcome_take_effect_late_and_not_twice() {
    let late = |unknown: &str, found: [&str; 3]| {
        let mut history =
            format!("0 c1 1@0 {unknown} => 2@90 failed Timeout Unknown\n1 c1 3@200 put k b sync => 4@300 written 5\n");
        for (read, found) in found.iter().enumerate() {
            let event = 5 + 2 * read;
            history +=
                &format!("{} c2 {event}@400 get k linearizable => {}@500 read {found} age:0\n", read + 2, event + 1);
        }
        history
    };
    assert_good(&late("put k a sync", ["5:b", "7:a", "7:a"]));
    assert_good(&late("put k a sync", ["5:b", "5:b", "5:b"]));
    assert_good(&late("delete k sync", ["5:b", "absent", "absent"]));
    for guarantee in [Guarantee::Order, Guarantee::Forward] {
        assert_bad(guarantee, &late("put k a sync", ["5:b", "7:a", "5:b"]));
    }
    assert_bad(Guarantee::Once, &late("put k a sync", ["4:a", "5:b", "7:a"]));
    // A delete with an unknown outcome is observed before the second put, so it can't take effect again after that put.
    let first = "0 c0 1@0 put k o sync => 2@9 written 1\n1 c1 3@10 delete k sync => 4@90 failed Timeout Unknown\n\
                 2 c0 5@100 get k linearizable => 6@110 read absent age:0\n3 c1 7@200 put k b sync => 8@300 written 5\n";
    assert_good(&format!("{first}4 c0 9@400 get k linearizable => 10@410 read 5:b age:0\n"));
    assert_bad(Guarantee::Order, &format!("{first}4 c0 9@400 get k linearizable => 10@410 read absent age:0\n"));
}

/// A history with a single async write, accepted at index 5 of term 2.
const ASYNC_WRITE: &str = "0 c1 1@0 put k a async => 2@100 accepted 1/2/5\n";

#[test]
fn an_async_write_is_durable_if_a_later_one_of_its_leader_is() {
    let read = |event: u64, found: &str| {
        format!("9 c2 {event}@900 get k linearizable => {}@990 read {found} age:0\n", event + 1)
    };

    // The same or a later position in this leader's log is known to be committed, for example by a write to another
    // key. So the first write is durable, even if no client asked about it.
    for kept in [
        "1 c1 3@200 put j b sync => 4@300 written 2 1/2/6\n",
        "1 c1 3@200 put j b async => 4@300 accepted 1/2/6\n2 c1 5@310 wait_durable 1/2/6 => 6@320 durable\n",
        "1 c1 3@200 put j b async => 4@300 accepted 1/2/6\n2 c1 5@310 get j stale => 6@320 read 2:b age:0\n",
        "1 c1 3@200 wait_durable 1/2/5 => 4@300 durable\n",
    ] {
        assert_bad(Guarantee::Order, &format!("{ASYNC_WRITE}{kept}{}", read(10, "absent")));
        assert_good(&format!("{ASYNC_WRITE}{kept}{}", read(10, "1:a")));
        // The write may take effect between the read and the response that shows it to be durable.
        assert_good(&format!(
            "{ASYNC_WRITE}3 c2 3@100 get k linearizable => 13@990 read absent age:0\n{}",
            kept.replace("c1 3@", "c1 14@1")
                .replace("=> 4@", "=> 15@1")
                .replace("c1 5@", "c1 16@1")
                .replace("=> 6@", "=> 17@1")
        ));
    }

    // Writes under another leader, and earlier writes under this leader, prove nothing.
    for other in ["written 2 1/3/6", "written 2 1/2/4", "written 2 2/2/6"] {
        assert_good(&format!("{ASYNC_WRITE}1 c1 3@200 put j b sync => 4@300 {other}\n{}", read(10, "absent")));
    }

    // The counterexample has the async write, the later durable write, and the read that missed the async write.
    let lost = run(&format!("{ASYNC_WRITE}1 c1 3@200 put j b sync => 4@300 written 2 1/2/6\n{}", read(10, "absent")));
    let judged = judge(&lost);
    let shown: Vec<_> =
        judged.violations().flat_map(|(_, violated)| &violated.operations).map(|shown| shown.id).collect();
    assert_eq!(shown, [0, 1, 9], "{}", text::report(&lost, &judged));
    assert!(judged.violations().all(|(_, violated)| violated.reason.contains("what a leader acknowledged is kept")));
}

#[test]
fn writes_reported_lost_that_took_effect() {
    assert_bad(
        Guarantee::Order,
        "0 c1 1@0 put k a sync => 2@100 written 1 1/2/4\n1 c1 3@200 delete k async => 4@300 accepted 1/2/5\n\
         2 c1 5@310 wait_durable 1/2/5 => 6@320 lost\n3 c1 7@330 get k linearizable => 8@340 read absent age:0\n",
    );
}

#[test]
fn a_shard_has_one_log() {
    let two = |one: &str, other: &str| {
        format!("0 c1 1@0 put k a sync => 2@100 written 1 {one}\n1 c1 3@200 put j b sync => 4@300 written 2 {other}\n")
    };
    assert_bad(Guarantee::Suffix, &two("1/2/6", "1/3/6"));
    assert_bad(Guarantee::Suffix, &two("1/3/5", "1/2/6"));
    assert_bad(Guarantee::Suffix, &two("1/2/6", "1/3/5"));
    // Several writes can share one log entry.
    assert_good(&two("1/2/6", "1/2/6"));
    assert_good(&two("1/2/6", "1/3/7"));
    assert_good(&two("1/2/6", "2/1/6"));
}

#[test]
fn a_revision_that_a_condition_observed_must_belong_to_its_key() {
    // Revision 2 belongs to another key in the same shard. Linearizability of `k` alone would allow this history, but
    // the shard's revisions don't.
    let met = |what: &str| {
        format!(
            "0 c1 1@0 put k a sync 1/1/1 => 2@100 written 1 1/2/5\n1 c1 3@200 put j b sync => 4@300 written 2 1/2/6\n\
                 2 c2 5@400 put k c sync => never\n3 c2 6@400 put k d if=rev:{what}\n"
        )
    };
    assert_bad(Guarantee::Revisions, &met("9 sync => 7@500 failed Conflict NotApplied current:2"));
    assert_bad(Guarantee::Revisions, &met("2 sync => 7@500 written 4 1/2/8"));
    assert_good(&met("9 sync => 7@500 failed Conflict NotApplied current:3"));
    assert_good(&met("3 sync => 7@500 written 4 1/2/8"));
    assert_bad(
        Guarantee::Revisions,
        "0 c1 1@0 put k a sync => 3@100 written 7\n1 c1 2@0 delete k if=rev:7 sync => 4@100 written 7\n",
    );
}

#[test]
fn a_stale_read_reflects_all_responses_older_than_its_age() {
    let old = |at: u64| {
        format!(
            "0 c1 1@0 put k a sync => 2@100 written 1 1/2/5\n1 c1 3@110 delete j sync => 4@120 written 0 1/2/6\n\
                 2 c1 5@200 get j linearizable => 6@300 read absent at:7 age:0\n3 c2 7@1900 get k stale => 8@9000 read 1:a at:{at} age:500\n"
        )
    };
    assert_bad(Guarantee::Age, &old(6));
    assert_good(&old(7));
}

#[test]
fn counters_may_include_unacknowledged_increments() {
    let counter = |puts: [&str; 2], last: &str| {
        format!(
            "0 c1 1@0 put counter/k {} if=absent sync => 2@100 failed Timeout Unknown\n\
                 1 c1 3@100 put counter/k {} if=rev:1 sync => 4@200 failed Timeout Unknown\n\
                 2 c2 5@400 get counter/k stale => 6@500 read 1:{} age:400\n3 c2 7@600 get counter/k linearizable => 8@700 read {last} age:0\n",
            puts[0], puts[1], puts[0]
        )
    };
    assert_good(&counter(["1/a", "2/b"], "2:2/b"));
    assert_bad(Guarantee::Values, &counter(["1/a", "1/b"], "2:1/b"));
    assert_bad(Guarantee::Values, &counter(["1/a", "3/b"], "2:3/b"));
}

#[test]
fn the_final_read_is_checked_against_earlier_responses() {
    let judged = |history: &str| {
        let mut run = run(history);
        run.events.push(RunEvent { from_micros: 350, until_micros: None, what: RunEventData::FinalReads { event: 5 } });
        let judged = judge(&run);
        let report = text::report(&run, &judged);
        (judged.verdict(), report)
    };
    // Another client keeps writing, and gets its response after the final read was invoked.
    let (verdict, report) = judged(&format!(
        "{TWO_PUTS}2 c2 6@400 get k linearizable => 8@500 read 2:b age:0\n3 c1 7@400 put k c sync => 9@500 written 3\n"
    ));
    assert_eq!(verdict, Verdict::Ok, "{report}");
    let (verdict, report) = judged(&format!(
        "{TWO_PUTS}2 c2 6@400 get k linearizable => 8@500 read absent age:0\n3 c1 7@400 delete k sync => 9@500 written 3\n"
    ));
    assert_eq!(verdict, Verdict::Ok, "{report}");
    let early = "0 c1 1@0 put k a async => 2@100 accepted 1/2/5\n";
    assert_eq!(judged(early).0, Verdict::Undecided, "nobody looked what became of it");
    assert_eq!(judged(&format!("{early}1 c2 6@400 get k linearizable => 8@500 read absent age:0\n")).0, Verdict::Ok);
}

#[test]
fn a_run_without_any_informative_response_does_not_pass() {
    for silent in [
        "",
        "0 c1 1@0 put k a sync => never\n",
        "0 c1 1@0 put k a sync => 2@100 failed NoQuorum NotApplied\n1 c1 3@0 get k linearizable => 4@9 failed Timeout Unknown\n",
    ] {
        let run = run(silent);
        let judged = judge(&run);
        assert_eq!(judged.verdict(), Verdict::Undecided, "{}", text::report(&run, &judged));
    }
}

#[test]
fn a_value_written_twice_to_one_key_is_blamed_on_the_workload() {
    let history = "0 c1 1@0 put k a sync => 2@100 written 1\n1 c1 3@200 put k a sync => 4@300 written 2\n\
                   2 c1 5@400 get k linearizable => 6@500 read 2:a age:0\n";
    let run = run(history);
    let judged = judge(&run);
    assert_eq!(judged.verdict(), Verdict::Undecided, "{}", text::report(&run, &judged));
    let bare = Run { history: History::default(), ..run };
    assert_eq!(judge(&bare).verdict(), Verdict::Undecided);
}
