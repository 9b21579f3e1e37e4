//! Conversions between protocol messages and the client's own types. Those that the server also needs are in
//! [`kv_proto::convert`].
//!
//! Messages from nodes are untrusted: a missing field results in an error, never a panic.

use std::time::Duration;

use bytes::Bytes;
use kv_core::{
    command::{Action, Condition, Increment},
    error::{Error as CoreError, ErrorKind as CoreKind, Outcome},
    scan::Found,
    snapshot::SnapshotAnswer,
    types::{ClusterId, Revision, Ttl, Value},
    watch::{Changes, ChangesRequest, News, WatchToken},
};
use kv_proto::{
    convert::{
        changes_from_wire, entry_from_wire, error_from_wire, id_from_wire, increment_to_wire, news_from_wire,
        page_from_wire, page_request_to_wire, snapshot_answer_from_wire, token_from_wire, token_to_wire,
        transacted_from_wire, transaction_to_operation, wait_to_wire,
    },
    v1,
};
use prost::Message;

use crate::model::{
    error::UNKNOWN_OPERATION,
    operation::{Answer, KeyRead, Operation, Write},
    types::{Consistency, Durability, Entry, Fate, Previous, Read, Receipt},
};

/// Converts an operation into its wire message. Writes and transactions carry `stamp`, the session id and sequence
/// number used to deduplicate retries.
pub(crate) fn operation(operation: &Operation, stamp: Option<v1::SessionStamp>) -> v1::op::Operation {
    match operation {
        Operation::Get { key, consistency, read } => {
            let (consistency, age_ms_max) = consistency_to_wire(*consistency);
            let request = v1::GetRequest { key: key.as_bytes().clone(), consistency, age_ms_max };
            match read {
                KeyRead::Entry => v1::op::Operation::Get(request),
                KeyRead::Ttl => v1::op::Operation::GetTtl(request),
            }
        }
        Operation::Page { request, consistency } => {
            let (consistency, age_ms_max) = consistency_to_wire(*consistency);
            v1::op::Operation::Page(v1::PageRequest { consistency, age_ms_max, ..page_request_to_wire(request) })
        }
        Operation::Transact(transaction) => transaction_to_operation(transaction, stamp),
        Operation::AwaitMessages(wait) => v1::op::Operation::AwaitMessages(wait_to_wire(wait)),
        Operation::Write(write) => write_operation(write, stamp),
        Operation::WaitDurable(token) => {
            v1::op::Operation::WaitDurable(v1::WaitDurableRequest { token: Some(token_to_wire(*token)) })
        }
    }
}

/// Returns the `consistency` and `age_ms_max` fields of a read request.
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
        Action::Increment(by, _, bounds) => {
            let increment = Increment { key: write.key.clone(), by: *by, bounds: *bounds, ttl: None };
            let v1::Addition { key, by, bounded_key, at_least, at_most, .. } = increment_to_wire(&increment);
            v1::op::Operation::Increment(v1::IncrementRequest {
                key,
                by,
                ttl_ms,
                session,
                bounded_key,
                at_least,
                at_most,
            })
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

/// Returns an upper-bound estimate of an operation's encoded size, in bytes.
pub(crate) fn estimated_bytes(operation: &v1::op::Operation) -> usize {
    use v1::op::Operation;
    let range =
        |range: Option<&v1::KeyRange>| range.map_or(0, |range| range.prefix.len() + range.from.len() + range.to.len());
    128 + match operation {
        Operation::Get(get) => get.key.len(),
        Operation::Put(put) => put.key.len() + put.value.len(),
        Operation::Delete(delete) => delete.key.len(),
        Operation::OpenSession(_) | Operation::WaitDurable(_) => 0,
        Operation::Transact(transaction) => {
            let required = transaction.requirements.iter().map(Message::encoded_len);
            let written = transaction
                .mutations
                .iter()
                .map(|mutation| mutation.key.len() + mutation.key_keeping_ttl.len() + mutation.value.len());
            required.chain(written).chain(transaction.reads.iter().map(|key| key.len())).map(|bytes| 64 + bytes).sum()
        }
        Operation::Execute(request) => request.encoded_len() + 64 * items_in(request),
        Operation::AwaitMessages(wait) => wait.encoded_len(),
        Operation::Snapshot(request) => request.encoded_len(),
        Operation::GetTtl(get) => get.key.len(),
        Operation::PutWithTtl(timed) => timed.put.as_ref().map_or(0, |put| put.key.len() + put.value.len()),
        Operation::Renew(renew) => renew.key.len(),
        Operation::Increment(increment) => increment.key.len() + increment.bounded_key.len(),
        Operation::Page(page) => range(page.range.as_ref()),
        Operation::Changes(changes) => {
            range(changes.range.as_ref()) + changes.unlisted.as_ref().map_or(0, |key| key.len())
        }
    }
}

/// Returns the length of the request's longest list, such as its list of messages or mutations. Nodes limit the number
/// of items per gRPC message, so the estimate of a request's size adds a fixed cost for each item.
fn items_in(request: &v1::ExecuteRequest) -> usize {
    use v1::topic_command::Action;
    let messages = match request.topic.as_ref().and_then(|command| command.action.as_ref()) {
        Some(Action::Append(append)) => append.messages.len(),
        Some(Action::Publish(publish)) => publish.messages.len(),
        Some(Action::Ack(ack)) => ack.settlements.len(),
        Some(Action::Fail(fail)) => fail.deliveries.len(),
        Some(Action::Cancel(cancel)) => cancel.keys.len(),
        _ => 0,
    };
    let keys =
        request.transaction.iter().flat_map(|all| [all.requirements.len(), all.reads.len(), all.mutations.len()]);
    keys.fold(messages.max(request.increments.len()), usize::max)
}

/// Converts a node's response to the operation `asked` into an `Answer`.
///
/// # Errors
/// Returns the node's error, or `Internal` with an unknown outcome if the response doesn't match the operation.
pub(crate) fn answer(asked: &Operation, result: Option<v1::result::Result>) -> Result<Answer, CoreError> {
    use v1::result::Result as Wire;
    let answer = match (result.ok_or_else(mismatch)?, asked) {
        (Wire::Error(detail), _) => return Err(explain_unknown_field(error_from_wire(detail))),
        (Wire::Get(response), Operation::Get { read: KeyRead::Entry, .. }) => Some(Answer::Read(Read {
            entry: response.entry.map(entry),
            revision: Revision(response.revision),
            age: response.age_ms.map(Duration::from_millis),
        })),
        (Wire::GetTtl(response), Operation::Get { key, read: KeyRead::Ttl, .. }) => {
            let entry = response.entry.map(entry_from_wire).transpose().map_err(|_| mismatch())?;
            Some(Answer::Found(entry.map(|entry| Found { key: key.clone(), entry, ttl_millis: response.ttl_ms })))
        }
        (Wire::Page(response), Operation::Page { request, .. }) => {
            page_from_wire(response, request).ok().map(Answer::Page)
        }
        (Wire::Transact(response), Operation::Transact(transaction)) => {
            transacted_from_wire(response, transaction).map(Answer::Transacted)
        }
        (Wire::Awaited(is_ready), Operation::AwaitMessages(_)) => Some(Answer::Awaited(is_ready)),
        (Wire::Messages(messages), Operation::AwaitMessages(wait)) if wait.last_hash.is_some() => {
            let entries: Result<Vec<_>, _> = messages.entries.into_iter().map(entry_from_wire).collect();
            entries.ok().filter(|entries| !entries.is_empty()).map(Answer::Messages)
        }
        (Wire::Increment(response), Operation::Write(_)) => Some(Answer::Counted(response.value)),
        (Wire::Write(response), Operation::Write(_)) => Some(Answer::Receipt(receipt(response))),
        (Wire::WaitDurable(response), Operation::WaitDurable(_)) => Some(Answer::Fate(match response.fate() {
            v1::Fate::Durable => Fate::Durable,
            v1::Fate::Lost => Fate::Lost,
            v1::Fate::Unknown | v1::Fate::Unspecified => Fate::Unknown,
        })),

        // No wildcard, so that adding a result variant is a compile error until it is handled here.
        (
            Wire::Get(_)
            | Wire::GetTtl(_)
            | Wire::Page(_)
            | Wire::Transact(_)
            | Wire::Awaited(_)
            | Wire::Messages(_)
            | Wire::Increment(_)
            | Wire::Write(_)
            | Wire::WaitDurable(_)
            | Wire::OpenSession(_)
            | Wire::Snapshot(_)
            | Wire::Changes(_),
            _,
        ) => None,
    };
    answer.ok_or_else(mismatch)
}

/// Recognizes the response of a node of 0.1.8 to an increment with a TTL. Such an increment has its key in a new field, so
/// that the node rejects it instead of ignoring the TTL. The client itself never sends an empty key.
fn explain_unknown_field(error: CoreError) -> CoreError {
    if error.kind() == CoreKind::Invalid && error.message().starts_with("the key is empty") {
        return CoreError::invalid(UNKNOWN_OPERATION).with_outcome(error.outcome());
    }
    error
}

/// Converts a watch response into its update and the token for resuming after that update.
///
/// # Errors
/// Returns the error with which the node terminated the watch, or `Internal` if any part of the response can't be
/// decoded.
pub(crate) fn news(response: v1::WatchResponse) -> Result<(News, WatchToken), CoreError> {
    news_from_wire(response).unwrap_or_else(|| Err(mismatch().with_outcome(Outcome::NotApplied)))
}

/// Extracts the changes from a shard's response. Returns `None` if the replica no longer has the requested history.
///
/// # Errors
/// Fails like [`answer`].
pub(crate) fn changes(
    asked: &ChangesRequest,
    result: Option<v1::result::Result>,
) -> Result<Option<Changes>, CoreError> {
    let changes = match result {
        Some(v1::result::Result::Changes(response)) => changes_from_wire(response, asked).map_err(|_| mismatch())?,
        Some(v1::result::Result::Error(detail)) => return Err(error_from_wire(detail)),
        _ => return Err(mismatch()),
    };

    // History can only be missing if the request specified a revision, and a response must never be older than that
    // revision.
    match changes {
        None if asked.after.is_some() => Ok(None),
        Some(changes) if asked.arc.begins_with(changes.arc) && Some(changes.revision) >= asked.after => {
            Ok(Some(*changes))
        }
        _ => Err(mismatch()),
    }
}

/// Extracts the session id from the response to an `OpenSession` request.
///
/// # Errors
/// Fails like [`answer`].
pub(crate) fn session(result: Option<v1::result::Result>) -> Result<u64, CoreError> {
    match result {
        Some(v1::result::Result::OpenSession(response)) => Ok(response.session),
        Some(v1::result::Result::Error(detail)) => Err(error_from_wire(detail)),
        _ => Err(mismatch()),
    }
}

/// Extracts the snapshot's state from the response to a snapshot request.
///
/// # Errors
/// Fails like [`answer`].
pub(crate) fn snapshot(result: Option<v1::result::Result>) -> Result<SnapshotAnswer, CoreError> {
    match result {
        Some(v1::result::Result::Snapshot(result)) => snapshot_answer_from_wire(result),
        Some(v1::result::Result::Error(detail)) => Err(error_from_wire(detail)),
        _ => Err(mismatch()),
    }
}

/// Returns the error for a response that doesn't match its request.
pub(crate) fn mismatch() -> CoreError {
    CoreError::unknown(
        CoreKind::Internal,
        "the node's response does not match the request; client and node may differ in version",
    )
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
    let token = response.token.map(token_from_wire);
    Receipt { revision: response.revision.map(Revision), previous, token, durability }
}

/// Returns whether the status is an authentication or authorization failure.
pub(crate) fn is_denial(status: &tonic::Status) -> bool {
    matches!(status.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied)
}

/// Converts the status of a failed unary call into an error. Uses kv's error detail if present, and otherwise the gRPC
/// code and message.
pub(crate) fn status(status: &tonic::Status) -> CoreError {
    if let Some(detail) = kv_proto::status::from_details(status.details()) {
        return error_from_wire(detail);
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

/// Decodes a cluster id. Returns `None` unless `bytes` is exactly 16 bytes long.
pub(crate) fn cluster(bytes: &Bytes) -> Option<ClusterId> {
    id_from_wire(bytes, "a cluster id").ok().map(ClusterId)
}

#[cfg(test)]
mod tests {
    use kv_core::types::Key;

    use super::*;
    use crate::{Error, ErrorKind};

    #[test]
    fn the_size_estimate_counts_keys_that_keep_their_ttl() {
        let mutation = v1::Mutation { key_keeping_ttl: vec![b'k'; 4096].into(), ..v1::Mutation::default() };
        let request = v1::TransactRequest { mutations: vec![mutation; 128], ..v1::TransactRequest::default() };
        let bytes = request.encoded_len();
        assert!(estimated_bytes(&v1::op::Operation::Transact(request)) >= bytes);
    }

    #[test]
    fn a_node_that_finds_no_key_in_a_bounded_increment_needs_an_upgrade() {
        let bounds = kv_core::counter::Bounds::new(Some(0), None).unwrap();
        let asked = Operation::Write(Write {
            key: Key::new("stock").unwrap(),
            action: Action::Increment(-1, None, bounds),
            condition: Condition::Always,
            return_previous: false,
            durability: None,
        });
        let v1::op::Operation::Increment(request) = operation(&asked, None) else { panic!("not an increment") };
        let rejection = kv_proto::convert::error_to_wire(&Key::new(request.key).unwrap_err());

        let error = Error::from(answer(&asked, Some(v1::result::Result::Error(rejection))).unwrap_err());
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("upgrade"), "{error}");
    }
}
