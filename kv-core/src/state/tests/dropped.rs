//! Tests of `Drop` in combination with commands that a correct cluster rarely or never issues, and of its on-disk
//! encoding.

use super::*;
use crate::{
    model::{
        codec::hex,
        command::{
            Transaction, decode_batch, encode_batch,
            two_phase::{OnConflict, Prepare, Step, TransactionId},
        },
        shard_map::{DroppedChild, Split},
        types::ShardId,
    },
    points::{self, Point},
    state::record::{
        Footer,
        codec::{decode_footer, encode_footer},
        dropped::DROPPED_MAX,
    },
};

/// A split-off child shard whose hash ring range covers every key used in these tests.
const CHILD: DroppedChild = DroppedChild {
    shard: ShardId(2),
    arc: Arc { first: Position(9), ..WHOLE },
    sum: 5,
    records: 6,
    bytes: 301,
    data_bytes: 300,
};

fn split_and_drop(child: DroppedChild) -> [Command; 2] {
    let split = Split { child: child.shard, cut: child.arc.first, ..Split::default() };
    [Command::Split(Box::new(split)), Command::Drop(Box::new(child))]
}

/// Returns the command by which the transaction with this sequence number locks key 1 for reading.
fn read_lock(sequence: u64) -> Command {
    let owner = TransactionId {
        primary: Position(1),
        session: SessionId(1),
        sequence: Sequence(sequence),
        user: UserId::NOBODY,
        digest: 2,
    };
    let part = Transaction { reads: vec![key(1)], ..Transaction::default() };
    Command::Step(Box::new(Step::Prepare(Prepare { owner, part, read_bytes_max: 0, on_conflict: OnConflict::Refuse })))
}

/// Creates a parent shard in which key 0 has a value and key 1 is locked, both flushed to the key index.
fn parent() -> Replica {
    let mut replica = Replica::new(Some(WHOLE));
    replica.apply(Term(1), &[Command::RaiseLevel(Level::DROPPED_CHILDREN), Command::Write(put(0, b"v")), read_lock(1)]);
    replica.freeze();
    replica.insert();
    replica
}

#[test]
fn dropped_locks_leave_memory_and_no_load_brings_them_back() {
    let mut replica = parent();
    assert!(replica.state.lock_of(&key(1)).is_some());
    replica.apply(Term(1), &split_and_drop(CHILD));
    assert_eq!(replica.state.lock_of(&key(1)), None);
    replica.freeze();
    replica.insert();
    replica.reload();
    assert_eq!(replica.state.lock_of(&key(1)), None);
}

#[test]
fn a_split_moves_the_lock_of_every_reader_to_the_child() {
    let mut replica = parent();
    replica.apply(Term(1), &[Command::RaiseLevel(Level::SHARED_LOCKS), read_lock(2), read_lock(3)]);
    let held: Vec<_> = replica.state.locks().cloned().collect();
    assert_eq!(held.len(), 3);

    let [split, drop] = split_and_drop(CHILD);
    replica.apply(Term(1), &[split]);
    assert!(points::take().of(Point::SplitMovedSharedLock) > 0);
    let mut moved = Locks::default();
    for (key, record) in held.iter().map(|lock| lock.record()) {
        let own_key = replica.state.header.offshoots[0].own_key(&key).expect("the child gets the record");
        moved.restore(&Bytes::copy_from_slice(&own_key), record).unwrap();
    }
    assert!(moved.iter().eq(&held));

    replica.apply(Term(1), &[drop]);
    assert_eq!(replica.state.locks().count(), 0);
    replica.freeze();
    replica.insert();
    replica.reload();
    assert_eq!(replica.state.locks().count(), 0);
}

#[test]
fn no_later_command_changes_a_dropped_record() {
    let mut replica = parent();
    replica.apply(Term(1), &split_and_drop(CHILD));
    replica.apply(Term(1), &split_and_drop(CHILD));
    replica
        .apply(Term(1), &split_and_drop(DroppedChild { arc: Arc { first: Position(4), last: Position(8) }, ..CHILD }));
    let recover = Command::Recover { level: Level::MEMBERS, last: WHOLE.last, bump: None };
    let discard = Command::Discard(vec![entry_key(&key(0)).to_vec().into()]);
    replica.apply(Term(1), &[discard, recover, Command::Write(put(0, b"w"))]);
    let (table, header) = replica.state.freeze();
    assert_eq!((table.sorted().count(), header.dropped), (0, vec![CHILD]));
    assert_eq!(header.arc, Some(Arc { last: Position(8), ..WHOLE }));
}

#[test]
fn the_list_has_a_bound_up_to_which_a_footer_decodes() {
    let mut replica = parent();
    for number in 0..=DROPPED_MAX as u64 {
        let at = Position(u64::MAX - number);
        let child = DroppedChild { shard: ShardId(2 + number), arc: Arc { first: at, last: at }, ..CHILD };
        replica.apply(Term(1), &split_and_drop(child));
        replica.apply(Term(1), &[Command::Settle(child.shard)]);
        assert_eq!(replica.state.header.strays_since > LogIndex(0), number == DROPPED_MAX as u64);
    }
    let footer = Footer { header: replica.state.header, digest: Digest(0) };
    let mut encoded = Vec::new();
    assert_eq!(footer.header.dropped.len(), DROPPED_MAX);
    encode_footer(&footer, &mut encoded);
    assert_eq!(decode_footer(&mut Reader::new(encoded.into())), Ok(footer));
}

#[test]
fn golden_bytes() {
    let child = "020900000000000000ffffffffffffffff0500000000000000000000000000000006ad02ac02";
    let commands = [Command::Drop(Box::new(CHILD))];
    assert_eq!(hex(&encode_batch(&commands)), format!("030113{child}"));
    assert_eq!(decode_batch(&encode_batch(&commands)).unwrap(), commands);
    let header = StateHeader { level: Level::DROPPED_CHILDREN, dropped: vec![CHILD], ..StateHeader::default() };
    assert_eq!(hex(&record::codec::encode_header_for_digest(&header)), format!("0203{}01{child}", "00".repeat(11)));
}
