//! Converts between the protocol's messages and the client's types. No module but this one and its child does.
//!
//! The messages of a node are not trusted: one that lacks a part becomes an error, never a panic.

mod data;

use std::time::Duration;

use bytes::Bytes;
use kv_core::{
    command::{Action, Condition, explain_older_refusal},
    error::{Error as CoreError, ErrorKind as CoreKind},
    level::Level,
    shard_map::{Arc, Members, NodeDescription, Plan, ReplicaPlace, ShardMap, ShardRow, Split, Standing},
    types::{
        ClusterId, Epoch, Incarnation, LogIndex, MapVersion, NodeId, Position, ReplicaId, Revision, ShardId, Term,
        Token, Ttl, Value,
    },
};
use kv_proto::v1;

pub(crate) use self::data::{changes, changes_request, news, watch_request};
use crate::model::{
    operation::{Answer, Operation, Write},
    types::{Consistency, Durability, Entry, Fate, Previous, Read, Receipt},
};

/// The message for an operation. A write carries its stamp.
pub(crate) fn operation(operation: &Operation, stamp: Option<v1::SessionStamp>) -> v1::op::Operation {
    match operation {
        Operation::Get { key, consistency } => v1::op::Operation::Get(get_request(key.as_bytes(), *consistency)),
        Operation::GetTtl { key, consistency } => v1::op::Operation::GetTtl(get_request(key.as_bytes(), *consistency)),
        Operation::Page { request, consistency } => v1::op::Operation::Page(data::page_request(request, *consistency)),
        Operation::Transact(transaction) => v1::op::Operation::Transact(data::transact_request(transaction, stamp)),
        Operation::Write(write) => write_operation(write, stamp),
        Operation::WaitDurable(token) => {
            v1::op::Operation::WaitDurable(v1::WaitDurableRequest { token: Some(token_to_wire(*token)) })
        }
    }
}

fn get_request(key: &Bytes, consistency: Consistency) -> v1::GetRequest {
    let (consistency, age_ms_max) = consistency_to_wire(consistency);
    v1::GetRequest { key: key.clone(), consistency, age_ms_max }
}

/// The fields `consistency` and `age_ms_max` of a read.
fn consistency_to_wire(consistency: Consistency) -> (i32, u64) {
    match consistency {
        Consistency::Linearizable => (v1::Consistency::Linearizable.into(), 0),
        Consistency::Bounded(age) => {
            (v1::Consistency::Bounded.into(), u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
        }
        Consistency::Stale => (v1::Consistency::Stale.into(), 0),
    }
}

fn write_operation(write: &Write, session: Option<v1::SessionStamp>) -> v1::op::Operation {
    let key = write.key.as_bytes().clone();
    let return_previous = write.return_previous;
    let durability = match write.durability {
        None => v1::Durability::Unspecified,
        Some(Durability::Sync) => v1::Durability::Sync,
        Some(Durability::Async) => v1::Durability::Async,
    }
    .into();
    let put = |key, value: &Value| {
        use v1::put_request::Condition as Wire;
        let condition = match write.condition {
            Condition::Always => None,
            Condition::Absent => Some(Wire::IfAbsent(true)),
            Condition::RevisionIs(revision) => Some(Wire::IfRevision(revision.0)),
        };
        v1::PutRequest { key, value: value.as_bytes().clone(), return_previous, durability, session, condition }
    };
    let ttl_ms = write.action.ttl().map_or(0, Ttl::millis);
    match &write.action {
        Action::Put(value) => v1::op::Operation::Put(put(key, value)),
        Action::PutWithTtl(value, _) | Action::PutKeepingTtl(value) => {
            v1::op::Operation::PutWithTtl(v1::PutWithTtlRequest {
                put: Some(put(key, value)),
                ttl_ms,
                keep_ttl: ttl_ms == 0,
            })
        }
        Action::Renew(_) | Action::Persist => {
            let if_revision = if let Condition::RevisionIs(revision) = write.condition { revision.0 } else { 0 };
            v1::op::Operation::Renew(v1::RenewRequest { key, ttl_ms, if_revision, session, remove_ttl: ttl_ms == 0 })
        }
        Action::Increment(by, _) => {
            v1::op::Operation::Increment(v1::IncrementRequest { key, by: *by, ttl_ms, session })
        }
        Action::Delete => {
            use v1::delete_request::Condition as Wire;
            let condition = match write.condition {
                Condition::Always => None,
                Condition::Absent => Some(Wire::IfAbsent(true)),
                Condition::RevisionIs(revision) => Some(Wire::IfRevision(revision.0)),
            };
            v1::op::Operation::Delete(v1::DeleteRequest { key, return_previous, durability, session, condition })
        }
    }
}

/// Converts a node's answer to the operation `asked`.
///
/// # Errors
/// The node's own error; `Internal` with an unknown outcome if the answer does not fit the operation.
pub(crate) fn answer(asked: &Operation, result: Option<v1::result::Result>) -> Result<Answer, CoreError> {
    use v1::result::Result as Wire;
    match (asked, result) {
        // The client has checked keys and times itself.
        (_, Some(Wire::Error(detail))) => Err(explain_older_refusal(error(detail))),
        (Operation::Get { .. }, Some(Wire::Get(response))) => Ok(Answer::Read(Read {
            entry: response.entry.map(entry),
            revision: Revision(response.revision),
            age: response.age_ms.map(Duration::from_millis),
        })),
        (Operation::GetTtl { key, .. }, Some(Wire::GetTtl(response))) => {
            data::found(key, response).map(Answer::Found).ok_or_else(mismatch)
        }
        (Operation::Page { request, .. }, Some(Wire::Page(response))) => {
            data::page(request, response).map(Answer::Page).ok_or_else(mismatch)
        }
        (Operation::Transact(transaction), Some(Wire::Transact(response))) => {
            data::transacted(transaction, response).map(Answer::Transacted).ok_or_else(mismatch)
        }
        (Operation::Write(_), Some(Wire::Increment(response))) => Ok(Answer::Counted(response.value)),
        (Operation::Write(_), Some(Wire::Write(response))) => Ok(Answer::Receipt(receipt(response))),
        (Operation::WaitDurable(_), Some(Wire::WaitDurable(response))) => Ok(Answer::Fate(match response.fate() {
            v1::Fate::Durable => Fate::Durable,
            v1::Fate::Lost => Fate::Lost,
            v1::Fate::Unknown | v1::Fate::Unspecified => Fate::Unknown,
        })),
        _ => Err(mismatch()),
    }
}

/// The number of an opened session.
///
/// # Errors
/// As [`answer`].
pub(crate) fn session(result: Option<v1::result::Result>) -> Result<u64, CoreError> {
    match result {
        Some(v1::result::Result::OpenSession(response)) => Ok(response.session),
        Some(v1::result::Result::Error(detail)) => Err(error(detail)),
        _ => Err(mismatch()),
    }
}

/// The error for an answer that does not fit the operation.
pub(crate) fn mismatch() -> CoreError {
    CoreError::unknown(
        CoreKind::Internal,
        "the node's answer does not fit the request; client and node may differ in version",
    )
}

/// The key's current entry, if the result is a conflict that includes it.
pub(crate) fn current_entry(result: Option<&v1::result::Result>) -> Option<Entry> {
    match result {
        Some(v1::result::Result::Error(detail)) => detail.current_entry.clone().map(entry),
        _ => None,
    }
}

fn entry(entry: v1::Entry) -> Entry {
    Entry { value: entry.value, revision: Revision(entry.revision) }
}

fn receipt(response: v1::WriteResponse) -> Receipt {
    use v1::previous::State;
    let durability = match response.durability() {
        v1::Durability::Async => Durability::Async,
        v1::Durability::Sync | v1::Durability::Unspecified => Durability::Sync,
    };
    let previous = match response.previous.map(|previous| previous.state) {
        None => Previous::NotAsked,
        Some(Some(State::Entry(held))) => Previous::Entry(entry(held)),
        Some(Some(State::Absent(true))) => Previous::Absent,
        Some(_) => Previous::Unavailable,
    };
    let token = response.token.map(|token| Token {
        shard: ShardId(token.shard),
        term: Term(token.term),
        index: LogIndex(token.index),
    });
    Receipt { revision: response.revision.map(Revision), previous, token, durability }
}

fn token_to_wire(token: Token) -> v1::Token {
    v1::Token { shard: token.shard.0, term: token.term.0, index: token.index.0 }
}

/// A node's error. A missing outcome counts as unknown, the worst case.
pub(crate) fn error(detail: v1::ErrorDetail) -> CoreError {
    let kind = match detail.kind() {
        v1::ErrorKind::NotOwner => CoreKind::NotLeader,
        v1::ErrorKind::StaleEpoch => CoreKind::StaleEpoch,
        v1::ErrorKind::NoQuorum => CoreKind::NoQuorum,
        v1::ErrorKind::Overloaded => CoreKind::Overloaded,
        v1::ErrorKind::DiskFull => CoreKind::DiskFull,
        v1::ErrorKind::Timeout => CoreKind::Timeout,
        v1::ErrorKind::SessionExpired => CoreKind::SessionExpired,
        v1::ErrorKind::Conflict => CoreKind::Conflict,
        v1::ErrorKind::Invalid => CoreKind::Invalid,
        v1::ErrorKind::WrongCluster => CoreKind::WrongCluster,
        v1::ErrorKind::Corrupt => CoreKind::Corrupt,
        v1::ErrorKind::Internal | v1::ErrorKind::Unspecified => CoreKind::Internal,
    };
    let made = match detail.outcome() {
        v1::Outcome::NotApplied => CoreError::not_applied(kind, detail.message),
        v1::Outcome::Unknown | v1::Outcome::Unspecified => CoreError::unknown(kind, detail.message),
    };
    made.with(|into| {
        into.row = detail.row.map(row);
        into.leader = (detail.leader != 0).then_some(NodeId(detail.leader));
        into.retry_after_ms = detail.retry_after_ms;
        into.current = detail.current.map(Revision);
    })
}

/// Whether the node refused a call because of the caller.
pub(crate) fn is_denial(status: &tonic::Status) -> bool {
    matches!(status.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied)
}

/// The error of a failed unary call: from its detail if there is one, otherwise from the gRPC code and message.
pub(crate) fn status(status: &tonic::Status) -> CoreError {
    if let Some(detail) = kv_proto::status::from_details(status.details()) {
        return error(detail);
    }
    let kind = match status.code() {
        tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => CoreKind::Timeout,
        tonic::Code::InvalidArgument => CoreKind::Invalid,
        tonic::Code::ResourceExhausted => CoreKind::Overloaded,
        tonic::Code::Unimplemented | tonic::Code::Internal => CoreKind::Internal,
        _ => CoreKind::NoQuorum,
    };
    CoreError::unknown(kind, status.message().to_owned())
}

/// The shard map. The router checks it when it takes the map in.
pub(crate) fn map(map: v1::ShardMap) -> ShardMap {
    ShardMap {
        version: MapVersion(map.version),
        nodes: map.nodes.into_iter().map(node).collect(),
        shards: map.shards.into_iter().map(row).collect(),
        members: Members {
            level: Level(map.level).max(Level::FIRST),
            // A standing of a later version counts as active.
            standings: map.standings.into_iter().filter_map(standing).collect(),
            plans: map.plans.into_iter().map(plan).collect(),
            removed: map.removed.iter().map(place).map(|place| (place.replica, place.node)).collect(),
            splits: map.splits.into_iter().map(split).collect(),
            awaits_acceptance: map.awaits_acceptance,
        },
    }
}

fn standing(told: v1::NodeStanding) -> Option<(NodeId, Standing)> {
    let standing = match v1::Standing::try_from(told.standing) {
        Ok(v1::Standing::Draining) => Standing::Draining,
        Ok(v1::Standing::Dead) => Standing::Dead,
        Ok(v1::Standing::Leaving) => Standing::Leaving,
        Ok(v1::Standing::Removed) => Standing::Removed,
        Ok(v1::Standing::Filling) => Standing::Filling,
        Ok(v1::Standing::Active) | Err(_) => return None,
    };
    Some((NodeId(told.node), standing))
}

/// The message for a standing.
pub(crate) fn standing_to_wire(standing: Standing) -> v1::Standing {
    match standing {
        Standing::Active => v1::Standing::Active,
        Standing::Draining => v1::Standing::Draining,
        Standing::Dead => v1::Standing::Dead,
        Standing::Leaving => v1::Standing::Leaving,
        Standing::Removed => v1::Standing::Removed,
        Standing::Filling => v1::Standing::Filling,
    }
}

fn plan(plan: v1::ReplicaPlan) -> (ShardId, Plan) {
    let places = |places: &[v1::ReplicaPlace]| places.iter().map(place).collect();
    let (replicas, others) = (places(&plan.replicas), places(&plan.others));
    (ShardId(plan.shard), Plan { number: MapVersion(plan.number), replicas, others })
}

fn split(split: v1::ShardSplit) -> (ShardId, Split) {
    let replicas = split.replicas.iter().map(place).collect();
    let (child, cut, epoch) = (ShardId(split.new_shard), Position(split.cut), Epoch(split.epoch));
    let ready = split.ready.into_iter().map(NodeId).collect();
    (ShardId(split.shard), Split { child, cut, epoch, replicas, ready })
}

fn place(place: &v1::ReplicaPlace) -> ReplicaPlace {
    ReplicaPlace { replica: ReplicaId(place.replica), node: NodeId(place.node) }
}

fn node(node: v1::Node) -> NodeDescription {
    NodeDescription {
        node: NodeId(node.node),
        incarnation: Incarnation(wide(&node.incarnation)),
        peer_address: node.peer_address,
        client_address: node.client_address,
        zone: node.zone,
        weight: node.weight,
    }
}

fn row(row: v1::ShardRow) -> ShardRow {
    ShardRow {
        shard: ShardId(row.shard),
        arc: row.arc.map(|arc| Arc { first: Position(arc.first), last: Position(arc.last) }),
        epoch: Epoch(row.epoch),
        replicas: row.replicas.iter().map(place).collect(),
    }
}

/// The cluster's id; `None` if it does not have 16 bytes.
pub(crate) fn cluster(bytes: &Bytes) -> Option<ClusterId> {
    (bytes.len() == 16).then(|| ClusterId(wide(bytes)))
}

fn wide(bytes: &Bytes) -> u128 {
    bytes.as_ref().try_into().map(u128::from_be_bytes).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::error::Outcome;

    fn detail(kind: v1::ErrorKind, outcome: v1::Outcome) -> v1::ErrorDetail {
        v1::ErrorDetail { kind: kind.into(), outcome: outcome.into(), ..v1::ErrorDetail::default() }
    }

    #[test]
    fn every_kind_of_error_keeps_its_name_and_a_missing_outcome_is_unknown() {
        // The protocol's numbers have no gap: the first unknown number ends the list.
        let kinds: Vec<_> = (0..).map_while(|number| v1::ErrorKind::try_from(number).ok()).collect();
        assert!(kinds.len() > 10, "{kinds:?}");
        for kind in kinds {
            let expected = match kind {
                v1::ErrorKind::Unspecified => "Internal".to_owned(),
                kind => format!("{kind:?}"),
            };
            let told = error(detail(kind, v1::Outcome::NotApplied));
            assert_eq!((told.kind().name(), told.outcome()), (&*expected, Outcome::NotApplied));
            assert_eq!(error(detail(kind, v1::Outcome::Unspecified)).outcome(), Outcome::Unknown);
            assert_eq!(error(detail(kind, v1::Outcome::Unknown)).outcome(), Outcome::Unknown);
        }
        // An error of a later version.
        let strange = v1::ErrorDetail { kind: 77, outcome: 9, ..v1::ErrorDetail::default() };
        assert_eq!((error(strange.clone()).kind(), error(strange).outcome()), (CoreKind::Internal, Outcome::Unknown));
    }

    #[test]
    fn an_error_has_the_leader_and_the_time_to_wait() {
        let told = error(v1::ErrorDetail {
            message: "moved".to_owned(),
            row: Some(v1::ShardRow { shard: 3, epoch: 7, ..v1::ShardRow::default() }),
            leader: 2,
            retry_after_ms: Some(30),
            current: Some(11),
            ..detail(v1::ErrorKind::NotOwner, v1::Outcome::NotApplied)
        });
        assert_eq!((told.message(), told.leader(), told.retry_after_ms()), ("moved", Some(NodeId(2)), Some(30)));
        assert_eq!(told.row().map(|row| (row.shard, row.epoch)), Some((ShardId(3), Epoch(7))));
        assert_eq!(told.current(), Some(Revision(11)));
        assert_eq!(error(detail(v1::ErrorKind::NotOwner, v1::Outcome::NotApplied)).leader(), None);
    }
}
