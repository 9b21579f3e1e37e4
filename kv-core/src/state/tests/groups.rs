//! Tests of counter groups in situations that the simulator seldom reaches, and of their on-disk encoding.

use super::*;
use crate::{
    model::{
        codec::hex,
        command::{
            Increment, Lifetime, Transaction,
            two_phase::{
                AbortReason, Decide, Decision, LockId, OnConflict, Prepare, Resolution, Step, StepAnswer, TransactionId,
            },
        },
        counter::{self, Bounds},
        shard_map::Split,
        types::{LogTime, ShardId, Ttl},
    },
    points::{self, Point},
    state::transactions::{groups::committed_writes, locks::Intent},
};

fn stock() -> Key {
    Key::new("stock").unwrap()
}

fn shard(level: Level) -> Replica {
    let mut replica = Replica::new(Some(Arc::RING));
    replica.apply(Term(1), &[Command::RaiseLevel(level)]);
    replica
}

fn run(replica: &mut Replica, step: Step) -> StepAnswer {
    match replica.apply(Term(1), &[Command::Step(Box::new(step))]).remove(0) {
        CommandOutcome::Stepped(stepped) => stepped.answer,
        other => panic!("{other:?}"),
    }
}

/// Prepares the transaction `sequence`, which adds `by` to the stock. Returns its lock, or `None` after a conflict.
fn join(replica: &mut Replica, sequence: u64, by: i64) -> Option<LockId> {
    let (session, sequence) = (SessionId(1), Sequence(sequence));
    let owner = TransactionId { primary: Position(1), session, sequence, user: UserId::NOBODY, digest: 2 };
    let increment = Increment { key: stock(), by, bounds: Bounds::NONE, ttl: Some(Ttl::from_millis(5).unwrap()) };
    let part = Transaction { increments: vec![increment], ..Transaction::default() };
    match run(replica, Step::Prepare(Prepare { owner, part, read_bytes_max: 0, on_conflict: OnConflict::Wait })) {
        StepAnswer::Granted(granted) => Some(granted[0].id()),
        StepAnswer::NotGranted(AbortReason::Aborted) => None,
        other => panic!("{other:?}"),
    }
}

fn finish(replica: &mut Replica, lock: LockId, resolution: Resolution) {
    run(replica, Step::Finish(vec![(lock, resolution)]));
}

fn stored(replica: &Replica) -> Option<record::codec::StoredEntry> {
    replica.state.stored(&Tree::new(&replica.store, REPLICA), &stock()).unwrap()
}

#[test]
fn a_lock_from_before_the_upgrade_stays_exclusive() {
    let mut replica = shard(Level(6));
    let old = join(&mut replica, 1, 1).unwrap();
    replica.apply(Term(1), &[Command::RaiseLevel(Level::COUNTER_GROUPS)]);
    assert_eq!(join(&mut replica, 2, 1), None);
    assert_eq!(join(&mut replica, 1, 1), Some(old));

    finish(&mut replica, old, Resolution::Commit);
    for lock in [2, 3].map(|sequence| join(&mut replica, sequence, 1).unwrap()) {
        finish(&mut replica, lock, Resolution::Commit);
    }
    assert_eq!(stored(&replica).unwrap().entry.value, counter::value_of(3));
}

#[test]
fn no_subset_of_the_members_overflows() {
    let mut replica = shard(Level::COUNTER_GROUPS);
    join(&mut replica, 1, i64::MAX - 1).unwrap();
    assert_eq!(join(&mut replica, 2, 2), None);
    assert!(join(&mut replica, 3, 1).is_some());
}

#[test]
fn a_group_survives_a_reload_and_its_ttl_starts_with_its_last_finish() {
    let mut replica = shard(Level::COUNTER_GROUPS);
    let [first, second] = [1, 2].map(|sequence| join(&mut replica, sequence, 3).unwrap());
    finish(&mut replica, second, Resolution::Commit);
    replica.freeze();
    replica.insert();
    replica.reload();
    assert_eq!(join(&mut replica, 3, 3), None, "the group is closed");
    assert_eq!(join(&mut replica, 1, 3), Some(first), "a retry finds its own lock");
    assert_eq!(stored(&replica), None);

    assert!(Step::Finish(vec![(first, Resolution::Abort)]).needs_time());
    replica.apply(Term(1), &[Command::Time(LogTime(1_000))]);
    finish(&mut replica, first, Resolution::Abort);
    let written = stored(&replica).unwrap();
    assert_eq!(written.entry, Entry { revision: second.revision, value: counter::value_of(3) });
    assert_eq!(written.deadline, Some(LogTime(6_000)));
}

#[test]
fn a_partial_sum_counts_each_member_once_and_never_has_the_final_revision() {
    let mut replica = shard(Level::COUNTER_GROUPS);
    let [one, two, four] = [1, 2, 4].map(|by| join(&mut replica, by, by.cast_signed()).unwrap());
    finish(&mut replica, two, Resolution::Commit);

    let twice = replica.state.locks().chain(replica.state.locks());
    let [partial] = committed_writes(twice, |lock| lock.id() == four).try_into().unwrap();
    assert_eq!(partial.intent, Intent::Put(counter::value_of(6), Lifetime::For(Ttl::from_millis(5).unwrap())));
    assert_eq!(partial.revision, four.revision);
    assert!(points::take().of(Point::CutHadAPartialSum) > 0);

    finish(&mut replica, one, Resolution::Commit);
    finish(&mut replica, four, Resolution::Commit);
    assert!(stored(&replica).unwrap().entry.revision > partial.revision);
}

#[test]
fn an_increment_in_the_primary_shard_joins_an_open_group() {
    let mut replica = shard(Level::COUNTER_GROUPS);
    replica.apply(Term(1), &[Command::OpenSession(UserId::NOBODY)]);
    let member = join(&mut replica, 1, 3).unwrap();

    let increment = Increment { key: stock(), by: 4, bounds: Bounds::NONE, ttl: Some(Ttl::from_millis(5).unwrap()) };
    let transaction = Transaction { increments: vec![increment], ..Transaction::default() };
    let stamp = SessionStamp { session: SessionId(1), sequence: Sequence(2), floor: Sequence(0), user: UserId::NOBODY };
    let decided = run(&mut replica, Step::Decide(Decide { stamp, transaction, bytes: 0, granted: Vec::new() }));
    assert!(matches!(decided, StepAnswer::Decided(Decision::Committed { .. }, _)), "{decided:?}");
    assert!(points::take().of(Point::DecideJoinedAGroup) > 0);
    assert_eq!(stored(&replica), None, "the sum is written when the group ends");

    finish(&mut replica, member, Resolution::Abort);
    assert_eq!(stored(&replica).unwrap().entry.value, counter::value_of(4));
}

#[test]
fn a_split_moves_a_group_with_its_members() {
    let mut replica = shard(Level::COUNTER_GROUPS);
    let members = [1, 2].map(|sequence| join(&mut replica, sequence, 3).unwrap());
    let split = Split { cut: members[0].position, child: ShardId(2), ..Split::default() };
    let records: Vec<_> = replica.state.locks().map(|lock| lock.record()).collect();
    replica.apply(Term(1), &[Command::Split(Box::new(split))]);
    assert_eq!(replica.state.locks().count(), 0);
    assert!(points::take().of(Point::SplitMovedCounterGroup) > 0);

    let child = replica.state.header.offshoots[0].clone();
    let moved =
        records.into_iter().map(|(key, record)| (Bytes::copy_from_slice(&child.own_key(&key).unwrap()), record));
    replica.state = ShardState::from_header(child.header(), Vec::new(), moved.collect()).unwrap();
    let (index, term) = replica.state.applied();
    let finish = Command::Step(Box::new(Step::Finish(members.map(|lock| (lock, Resolution::Commit)).into())));
    replica.state.apply(&Tree::new(&replica.store, REPLICA), index.next(), term, &[finish], &mut Vec::new()).unwrap();
    assert_eq!(stored(&replica).unwrap().entry.value, counter::value_of(6));
}

#[test]
fn the_records_of_a_group_keep_their_format() {
    let mut replica = shard(Level::COUNTER_GROUPS);
    let [first, _] = [1, 2].map(|sequence| join(&mut replica, sequence, -3).unwrap());
    finish(&mut replica, first, Resolution::Commit);
    let records = replica.state.locks().map(|lock| lock.record());
    let records: Vec<_> = records.map(|(key, record)| format!("{} {}", hex(&key), hex(&record))).collect();
    let group = "6c73746f636b 01000000000000000000000000000000020000000000000001010105\
                 fdffffffffffffff0000000000000080ffffffffffffff7f050101fdfffffffffffffffaffffffffffffff0102";
    let member =
        "72000000000000000373746f636b 01000000000000000000000000000000020000000000000001020306fdffffffffffffff";
    assert_eq!(records, [group, member]);
}
