//! Tests that [`Checkers`] runs every checker it contains.

use kv_core::{
    command::Command,
    shard_map::{Arc, ShardMap},
    types::{Epoch, LogIndex, Position, Revision, ShardId, Term, Token, UserId},
};
use kv_judge::history::ObservedEntry;

use super::{
    Checkers,
    facts::{Fact, ReplicaView, Role, testing::*},
    model,
};

#[test]
fn every_fact_checker_is_run() {
    let token = Token { shard: ShardId(1), term: Term(2), index: LogIndex(2) };
    let view = ReplicaView { place: place(1), term: Term(2), ..Default::default() };
    let arc =
        |last| ReplicaView { arc: Some(Arc { first: Position(0), last: Position(last) }), epoch: Epoch(1), ..view };
    let promised = |term| Fact::Promised { place: place(1), term: Term(term), vote: None, accepted: None };
    let promised_to_hold =
        |index| Fact::Promised { place: place(1), term: Term(1), vote: None, accepted: Some(LogIndex(index)) };
    let twice = |index| put(index, 2, index, "a");
    let read = ObservedEntry { revision: Revision(7), value: "v".into() };

    let streams = [
        ("election safety", vec![leads(1, 2, 1), leads(2, 2, 1)]),
        ("log matching", vec![appended(1, 3, 2, 3)]),
        ("leader completeness", vec![committed(1, 2)]),
        ("state-machine safety", vec![applied(1, 2, 2, vec![]), applied(2, 2, 3, vec![])]),
        ("monotonic state", vec![Fact::View(ReplicaView { role: Role::Leader, commit: LogIndex(1), ..view })]),
        ("kept promises", vec![promised(3), promised(2)]),
        ("synced before it counts", vec![started(1, 1, None, 1, &[]), promised_to_hold(2)]),
        ("one owner", vec![Fact::View(arc(9)), Fact::View(arc(8))]),
        ("exactly once", vec![twice(2), twice(3)]),
        ("async loss", vec![Fact::AcceptedAsync { place: place(1), token, bytes: 1 << 30, held_micros: 0 }]),
        (
            "bounded age",
            vec![Fact::AnsweredStaleRead {
                place: place(1),
                at: Revision(7),
                requested_age_micros_max: Some(1),
                reported_age_micros: Some(2),
                current_at_micros: Some(0),
            }],
        ),
        (
            "the model of the state",
            vec![model::tests::first_applied(2, &[Command::OpenSession(UserId::NOBODY)]), applied(1, 2, 2, vec![])],
        ),
        ("wait_durable", vec![Fact::AnsweredWaitDurable { place: place(1), token, durable: true }]),
        (
            "nothing read vanishes",
            vec![Fact::AnsweredRead { place: place(1), key: "k".into(), entry: Some(read), at: Revision(7) }],
        ),
    ];

    for (property, facts) in streams {
        // The reference model ignores unknown shards, so it needs a real layout.
        let layout = if property == "the model of the state" { model::tests::layout() } else { ShardMap::default() };
        let mut checkers = Checkers::new(BOUNDS, &layout);
        let violation = check_facts(&facts, |at, fact| checkers.check(at, fact)).unwrap_err();
        assert_eq!(violation.property, property, "{violation}");
    }
}

#[test]
fn every_history_checker_is_run() {
    let facts = [put(2, 2, 1, "a"), put(3, 2, 2, "b")];
    let finish = |history: &str| {
        let mut checkers = Checkers::new(BOUNDS, &ShardMap::default());
        check_facts(&facts, |at, fact| checkers.check(at, fact)).unwrap();
        checkers.finish(&history.parse().unwrap(), 90, |_| ShardId(1))
    };

    let puts = "0 c1 1@1 put k a sync => 2@2 written 1\n1 c1 3@3 put k b sync => 4@4 written 2\n";
    let end = "9 c9 90@90 get k linearizable => 91@91 read 2:b at:2 age:0\n";
    assert_eq!(finish(&format!("{puts}{end}")), Ok(()));

    for (property, line) in [
        ("acknowledged writes present", "2 c1 5@5 delete k sync => 6@6 written 3\n"),
        (
            "exactly once",
            "2 c1 5@5 put j c sync => 6@6 written 1\n8 c9 90@90 get j linearizable => 92@92 read 1:c age:0\n",
        ),
        (
            "nothing read vanishes",
            "2 c1 5@5 get j stale => 6@6 read 1:b at:2 age:0\n8 c9 90@90 get j linearizable => 92@92 read 1:b age:0\n",
        ),
        ("revisions", "2 c1 5@5 get k linearizable => 6@6 read 2:b at:1 age:0\n"),
        (
            "linearizability",
            "2 c1 5@5 get k linearizable => 6@6 read absent at:2 age:0\n3 c1 7@7 delete k sync => never\n",
        ),
    ] {
        let verdict = finish(&format!("{puts}{line}{end}"));
        assert_eq!(verdict.as_ref().unwrap_err().property, property, "{verdict:?}");
    }
}
