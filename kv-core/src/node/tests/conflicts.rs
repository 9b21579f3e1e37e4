//! Tests that a conflict error returns the entry that caused the conflict.

use super::*;

fn absent(name: &str, return_previous: bool, session: Option<SessionStamp>) -> Operation {
    let write = Write { condition: Condition::Absent, return_previous, session, ..write(name, "mine") };
    put(write, Durability::Sync)
}

fn conflict_details(answer: &Result<Answer, Error>) -> (Option<Revision>, Option<Entry>) {
    let error = answer.as_ref().unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
    (error.current(), error.current_entry().cloned())
}

#[test]
fn a_conflict_includes_the_entry_if_the_previous_one_was_requested() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    cluster.answer(leader, shard, put(write("a", "theirs"), Durability::Sync)).unwrap();
    let held = Entry { revision: Revision(1), value: Value::new("theirs").unwrap() };
    assert_eq!(
        conflict_details(&cluster.answer(leader, shard, absent("a", true, None))),
        (Some(Revision(1)), Some(held))
    );
    assert_eq!(conflict_details(&cluster.answer(leader, shard, absent("a", false, None))), (Some(Revision(1)), None));
    let delete = Write { action: Action::Delete, condition: Condition::RevisionIs(Revision(9)), ..write("b", "") };
    let delete = put(Write { return_previous: true, ..delete }, Durability::Sync);
    assert_eq!(conflict_details(&cluster.answer(leader, shard, delete)), (Some(Revision(0)), None));
}

#[test]
fn a_conflict_includes_the_conflicting_entry_only_until_it_is_overwritten() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let session = cluster.open_session(shard, UserId::NOBODY);
    cluster.answer(leader, shard, put(write("a", "theirs"), Durability::Sync)).unwrap();
    let stamp = SessionStamp { session, sequence: Sequence(1), floor: Sequence(1), user: UserId::NOBODY };
    for is_still_there in [true, true, false] {
        if !is_still_there {
            cluster.answer(leader, shard, put(write("a", "newer"), Durability::Sync)).unwrap();
        }
        let (current, entry) = conflict_details(&cluster.answer(leader, shard, absent("a", true, Some(stamp))));
        assert_eq!((current, entry.is_some()), (Some(Revision(1)), is_still_there));
    }
    // Both writes share one log entry, so by the time the response is built, the second write has replaced the value
    // that the first conflicted with.
    let conflict = cluster.ask(leader, shard, absent("a", true, None));
    cluster.ask(leader, shard, put(write("a", "newest"), Durability::Sync));
    cluster.settle();
    assert_eq!(conflict_details(&cluster.hooks.replies[&conflict]), (Some(Revision(2)), None));
}
