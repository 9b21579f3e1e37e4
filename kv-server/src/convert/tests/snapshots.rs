//! Wire format tests for snapshot requests and responses.

use bytes::Bytes;
use kv_core::{
    io::{Operation, SnapshotRequest},
    range::KeyRange,
    shard_map::Arc,
    snapshot::{CutName, Loss, SnapshotAnswer, SnapshotId, SnapshotPart, SnapshotTable},
    types::{Key, LogIndex, NodeId, Position, ShardId, UserId},
};
use kv_proto::{
    convert::{snapshot_answer_from_wire, snapshot_answer_to_wire, snapshot_open_to_wire},
    methods::Method,
};

use super::{super::*, data::page_request};

pub(super) const ID: SnapshotId = SnapshotId { cut: CutName { coordinator: NodeId(2), number: 7 }, number: u64::MAX };

/// Returns one snapshot request of each kind.
pub(super) fn requests() -> [SnapshotRequest; 6] {
    [
        SnapshotRequest::Open(KeyRange::prefix(b"a/"), UserId::NOBODY),
        SnapshotRequest::Renew(ID),
        SnapshotRequest::RenewEvictable(ID, UserId::NOBODY),
        SnapshotRequest::Close(ID, UserId::NOBODY),
        SnapshotRequest::Get(ID, Key::new("a/1").unwrap()),
        SnapshotRequest::Page(ID, page_request()),
    ]
}

pub(super) fn table() -> SnapshotTable {
    let part = |shard, first, last| SnapshotPart {
        shard: ShardId(shard),
        node: NodeId(3),
        arc: Arc { first: Position(first), last: Position(last) },
        index: LogIndex(40),
    };
    SnapshotTable { id: ID, range: KeyRange::prefix(b"a/"), parts: vec![part(2, 0, 9), part(1, 10, u64::MAX)] }
}

#[test]
fn requests_and_responses_round_trip() {
    for request in requests() {
        let sent = snapshot_request_to_wire(&request);
        let operation = Operation::Snapshot(Box::new(request));
        assert_eq!(Method::of_wire(Some(&sent)), method_of(&operation));
        assert_eq!(operation_from_wire(Some(sent)), Ok(operation));
    }

    let answers = [SnapshotAnswer::Table(table()), SnapshotAnswer::NeedsCut, SnapshotAnswer::Closed];
    for answer in answers.into_iter().chain(Loss::ALL.map(SnapshotAnswer::Lost)) {
        assert_eq!(snapshot_answer_from_wire(snapshot_answer_to_wire(answer.clone())), Ok(answer));
    }
}

#[test]
fn a_range_below_all_keys_does_not_become_one_of_all_keys() {
    let sent = snapshot_open_to_wire(&KeyRange { from: Bytes::new(), to: Some(Bytes::new()) });
    let Ok(Operation::Snapshot(request)) = operation_from_wire(Some(sent)) else { panic!("a request") };
    let SnapshotRequest::Open(range, _) = *request else { panic!("an opening") };
    assert!(!range.contains(&[0]), "{range:?}");
}

#[test]
fn a_table_whose_parts_overlap_is_refused() {
    let mut table = table();
    table.parts[1].arc.first = table.parts[0].arc.last;
    let sent = snapshot_answer_to_wire(SnapshotAnswer::Table(table));
    assert_eq!(snapshot_answer_from_wire(sent), Err(unexpected_answer()));
}
