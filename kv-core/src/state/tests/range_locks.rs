//! Tests of range locks: their bounds and limit, how they survive restarts and splits, and their on-disk encoding.

use super::*;
use crate::{
    model::{
        codec::hex,
        command::{
            Lifetime, Mutation, RangeDigest, RangeRequirement, Transaction, decode_batch, encode_batch,
            two_phase::{LockId, OnConflict, Prepare, Resolution, Step, StepAnswer, TransactionId},
        },
        range::KeyRange,
        ring,
        shard_map::Split,
        types::ShardId,
    },
    points::{self, Point},
    state::transactions::locks::TAG_RANGE_LOCKS_MAX,
};

fn shard() -> Replica {
    let mut replica = Replica::new(Some(Arc::RING));
    replica.apply(Term(1), &[Command::RaiseLevel(Level::RANGE_LOCKS)]);
    replica
}

fn name(text: &'static str) -> Key {
    Key::new(text).unwrap()
}

fn putting(key: &'static str) -> Transaction {
    let put = Some((Value::default(), Lifetime::Forever));
    Transaction { mutations: vec![Mutation { key: name(key), put }], ..Transaction::default() }
}

/// Adds a requirement that the range from `{t}b` up to `{t}d` is empty.
fn scanning(rest: Transaction) -> Transaction {
    let range = KeyRange { from: "{t}b".into(), to: Some("{t}d".into()) };
    Transaction { ranges: vec![RangeRequirement::new(range, RangeDigest::default()).unwrap()], ..rest }
}

fn run(replica: &mut Replica, step: Step) -> StepAnswer {
    match replica.apply_only(Term(1), &[Command::Step(Box::new(step))]).remove(0) {
        CommandOutcome::Stepped(stepped) => stepped.answer,
        other => panic!("{other:?}"),
    }
}

/// Prepares `part` for the transaction with this sequence number, and returns its locks if they were granted.
fn prepare(replica: &mut Replica, sequence: usize, part: Transaction) -> Option<Vec<LockId>> {
    let sequence = Sequence(sequence as u64);
    let owner =
        TransactionId { primary: Position(1), session: SessionId(1), sequence, user: UserId::NOBODY, digest: 2 };
    match run(replica, Step::Prepare(Prepare { owner, part, read_bytes_max: 0, on_conflict: OnConflict::Refuse })) {
        StepAnswer::Granted(granted) => Some(granted.iter().map(|lock| lock.id()).collect()),
        _ => None,
    }
}

fn release(replica: &mut Replica, locks: &[LockId]) {
    run(replica, Step::Finish(locks.iter().map(|lock| (*lock, Resolution::Abort)).collect()));
}

fn is_blocked(replica: &mut Replica, key: &'static str) -> bool {
    replica.apply_only(Term(1), &[Command::Transact(Box::new(putting(key)))]) == [CommandOutcome::Locked]
}

#[test]
fn a_range_lock_blocks_exactly_its_range_also_after_a_restart() {
    let mut replica = shard();
    // The transaction writes the range's lower bound, so that one lock serves both.
    let locks = prepare(&mut replica, 1, scanning(putting("{t}b"))).unwrap();
    assert_eq!(prepare(&mut replica, 1, scanning(putting("{t}b"))), Some(locks.clone()), "a retry finds its own lock");
    replica.freeze();
    replica.insert();
    replica.reload();
    assert!(points::take().of(Point::RangeLockLoaded) > 0);

    let keys = ["{t}a", "{t}b", "{t}c", "{t}czz", "{t}d", "{u}c"];
    assert_eq!(keys.map(|key| is_blocked(&mut replica, key)), [false, true, true, true, false, false]);
    assert_eq!(prepare(&mut replica, 2, putting("{t}c")), None);
    let reader = prepare(&mut replica, 3, Transaction { reads: vec![name("{t}c")], ..Transaction::default() });
    release(&mut replica, &reader.expect("only the lower bound has a write lock"));

    release(&mut replica, &locks);
    assert!(!is_blocked(&mut replica, "{t}c"));
}

#[test]
fn a_write_lock_blocks_a_range_and_range_locks_are_shared_up_to_their_limit() {
    let mut replica = shard();
    let writer = prepare(&mut replica, 0, putting("{t}c")).unwrap();
    assert_eq!(prepare(&mut replica, 1, scanning(Transaction::default())), None);
    release(&mut replica, &writer);

    let mut lock = |sequence| prepare(&mut replica, sequence, scanning(Transaction::default()));
    let readers: Vec<_> = (1..1_000).map_while(&mut lock).collect();
    assert_eq!(readers.len(), TAG_RANGE_LOCKS_MAX);
    assert_eq!(lock(7), Some(readers[6].clone()), "a retry needs no new place");
    release(&mut replica, &readers[0]);
    assert!(prepare(&mut replica, 1_000, scanning(Transaction::default())).is_some());
}

#[test]
fn a_split_moves_range_locks_with_their_hash_tag() {
    let mut replica = shard();
    for sequence in 1..=2 {
        prepare(&mut replica, sequence, scanning(Transaction::default())).unwrap();
    }
    let records: Vec<_> = replica.state.locks().map(|lock| lock.record()).collect();
    let split = Split { child: ShardId(2), cut: ring::position(b"{t}"), ..Split::default() };
    replica.apply(Term(1), &[Command::Split(Box::new(split))]);
    assert!(points::take().of(Point::SplitMovedRangeLock) > 0);

    let mut moved = Locks::default();
    for (key, record) in records {
        let own_key = replica.state.header.offshoots[0].own_key(&key).expect("the child gets the record");
        moved.restore(&Bytes::copy_from_slice(&own_key), record).unwrap();
    }
    assert_eq!(moved.conflicting(&name("{t}c"), true).count(), 2);
}

#[test]
fn golden_bytes() {
    let (from, to) = ("047b747d62", "047b747d64");
    let commands = [Command::Transact(Box::new(scanning(Transaction::default())))];
    let encoded = hex(&encode_batch(&commands));
    assert_eq!((&encoded[..4], &encoded[6..]), ("0701", &*format!("fc0101{from}{to}{}", "00".repeat(1 + 16 + 4))));
    assert_eq!(decode_batch(&encode_batch(&commands)).unwrap(), commands);

    let mut replica = shard();
    prepare(&mut replica, 3, scanning(Transaction::default())).unwrap();
    let (key, record) = replica.state.locks().next().unwrap().record();
    let owner = "0100000000000000000000000000000002000000000000000103";
    assert_eq!((&key[..], hex(&record)), (&b"l{t}b"[..], format!("{owner}0104{to}00")));
}
