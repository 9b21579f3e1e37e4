//! Wire conversions for snapshot requests and responses.

use bytes::Bytes;
use kv_core::{
    error::Error,
    range::KeyRange,
    scan::PageRequest,
    snapshot::{Loss, SnapshotAnswer, SnapshotId, SnapshotPart, SnapshotTable},
    types::{Key, LogIndex, NodeId, ShardId},
};

use super::{
    error::unexpected_answer,
    map::arc_to_wire,
    scan::{page_request_to_wire, positions_from_wire, range_from_wire, range_to_wire},
};
use crate::v1::{self, op::Operation, snapshot_request::Action, snapshot_result::State};

/// Encodes a request to open a snapshot of `range`. An empty range is allowed.
pub fn snapshot_open_to_wire(range: &KeyRange) -> Operation {
    operation(String::new(), Action::Open(any_range_to_wire(range)))
}

/// Encodes a request to renew a snapshot, which keeps it from expiring.
pub fn snapshot_renew_to_wire(id: SnapshotId) -> Operation {
    operation(id.to_string(), Action::Renew(true))
}

/// Encodes a request to renew a snapshot and mark it as evictable. An evictable snapshot may be closed early if it is
/// idle when its user has no capacity left for new snapshots.
pub fn snapshot_give_way_to_wire(id: SnapshotId) -> Operation {
    operation(id.to_string(), Action::GiveWay(true))
}

/// Encodes a request to close a snapshot.
pub fn snapshot_close_to_wire(id: SnapshotId) -> Operation {
    operation(id.to_string(), Action::Close(true))
}

/// Encodes a request to read one key from a snapshot.
pub fn snapshot_get_to_wire(id: SnapshotId, key: &Key) -> Operation {
    operation(id.to_string(), Action::Get(key.as_bytes().clone()))
}

/// Encodes a request to read one scan page from a snapshot.
pub fn snapshot_page_to_wire(id: SnapshotId, request: &PageRequest) -> Operation {
    operation(id.to_string(), Action::Page(page_request_to_wire(request)))
}

fn operation(id: String, action: Action) -> Operation {
    Operation::Snapshot(Box::new(v1::SnapshotRequest { id, action: Some(action) }))
}

fn any_range_to_wire(range: &KeyRange) -> v1::KeyRange {
    // An empty upper bound would mean unbounded on the wire. Send a single zero byte instead, since no key sorts below
    // that either. An upper bound below the lower one would be rejected.
    let to = range.to.clone().map(|to| to.max(Bytes::from_static(&[0])).max(range.from.clone()));
    range_to_wire(&KeyRange { from: range.from.clone(), to })
}

/// Encodes the response to a snapshot request, which reports the snapshot's state.
pub fn snapshot_answer_to_wire(answer: SnapshotAnswer) -> v1::SnapshotResult {
    let part = |part: &SnapshotPart| v1::SnapshotPart {
        shard: part.shard.0,
        node: part.node.0,
        arc: Some(arc_to_wire(part.arc)),
        index: part.index.0,
    };
    let state = match answer {
        SnapshotAnswer::Table(table) => State::Table(v1::SnapshotTable {
            id: table.id.to_string(),
            range: Some(any_range_to_wire(&table.range)),
            parts: table.parts.iter().map(part).collect(),
        }),
        SnapshotAnswer::NeedsCut => State::NeedsCut(true),
        SnapshotAnswer::Closed => State::Closed(true),
        SnapshotAnswer::Lost(loss) => State::Lost(loss.name().to_owned()),
    };
    v1::SnapshotResult { state: Some(state) }
}

/// Decodes the response to a snapshot request. If the snapshot was lost for a reason that only a later version knows,
/// the reason decodes as `Loss::Unknown`.
pub fn snapshot_answer_from_wire(result: v1::SnapshotResult) -> Result<SnapshotAnswer, Error> {
    Ok(match result.state.ok_or_else(unexpected_answer)? {
        State::Table(table) => SnapshotAnswer::Table(table_from_wire(table).ok_or_else(unexpected_answer)?),
        State::NeedsCut(_) => SnapshotAnswer::NeedsCut,
        State::Closed(_) => SnapshotAnswer::Closed,
        State::Lost(name) => {
            SnapshotAnswer::Lost(Loss::ALL.into_iter().find(|loss| loss.name() == name).unwrap_or(Loss::Unknown))
        }
    })
}

fn table_from_wire(table: v1::SnapshotTable) -> Option<SnapshotTable> {
    let part = |part: v1::SnapshotPart| {
        let arc = positions_from_wire(part.arc).ok()?;
        Some(SnapshotPart { shard: ShardId(part.shard), node: NodeId(part.node), arc, index: LogIndex(part.index) })
    };
    let id = table.id.parse().ok()?;
    let range = range_from_wire(table.range).ok()?;
    let parts: Vec<_> = table.parts.into_iter().map(part).collect::<Option<_>>()?;
    parts.is_sorted_by(|part, next| part.arc.last < next.arc.first).then_some(SnapshotTable { id, range, parts })
}
