//! The server's per-operation logic for key operations: how each request is decoded, routed and counted, and how its
//! response is encoded. Requests that can never succeed are rejected here with an explanatory message.
//!
//! Invariant: every match on operations or responses lists all variants, so a new variant does not compile until it is
//! handled everywhere.

#[cfg(test)]
mod tests;

use kv_core::{
    command::{Action, Condition, Increment, Previous, Write},
    error::{Error, ErrorKind},
    io::{Answer, Consistency, Operation, SnapshotRequest},
    ring::position,
    router::OperationKind,
    totals::GROUP_BYTES,
    types::{Durability, Key, Position, Revision, Ttl, UserId, Value},
};
use kv_proto::{
    convert::{
        changes_request_from_wire, changes_to_wire, durability_from_wire, entry_to_wire, error_to_wire,
        execution_from_wire, increment_from_wire, page_request_from_wire, page_to_wire, partition_from_wire,
        range_requirement_from_wire, session_from_wire, snapshot_answer_to_wire, token_from_wire, token_to_wire,
        transacted_to_wire, transaction_from_wire, ttl_if_set, wait_from_wire,
    },
    methods::Method,
    v1::{self, op, previous, result},
};

use super::{read::consistency_from_wire, snapshot::snapshot_request_from_wire};

/// Decodes an operation received on a batch stream.
pub(crate) fn operation_from_wire(operation: Option<op::Operation>) -> Result<Operation, Error> {
    match operation {
        Some(op::Operation::Get(get)) => get_from_wire(get),
        Some(op::Operation::Put(put)) => put_from_wire(put),
        Some(op::Operation::Delete(delete)) => delete_from_wire(delete),
        Some(op::Operation::OpenSession(open)) => Ok(Operation::OpenSession(UserId::NOBODY, Key::new(open.key).ok())),
        Some(op::Operation::WaitDurable(wait)) => match wait.token {
            Some(token) => Ok(Operation::WaitDurable { token: token_from_wire(token) }),
            None => Err(Error::invalid("wait_durable without a token; give the token that the write returned")),
        },

        Some(op::Operation::Page(page)) => {
            let consistency = page.consistency;
            let age_ms_max = page.age_ms_max;
            let request = Box::new(page_request_from_wire(page)?);
            Ok(Operation::Page { request, consistency: consistency_from_wire(consistency, age_ms_max)? })
        }
        Some(op::Operation::PutWithTtl(put)) => put_with_ttl_from_wire(put),
        Some(op::Operation::Renew(renew)) => {
            let condition = if renew.if_revision == 0 { Condition::Always } else { condition_on(renew.if_revision) };
            let action =
                ttl_unless("remove_ttl", renew.remove_ttl, renew.ttl_ms)?.map_or(Action::Persist, Action::Renew);
            sync_write(Key::new(renew.key)?, action, condition, renew.session)
        }
        Some(op::Operation::GetTtl(get)) => {
            let consistency = consistency_from_wire(get.consistency, get.age_ms_max)?;
            Ok(Operation::GetTtl { key: Key::new(get.key)?, consistency })
        }
        Some(op::Operation::Increment(request)) => {
            let v1::IncrementRequest { key, by, ttl_ms, session, bounded_key, at_least, at_most } = request;
            let Increment { key, by, bounds, .. } =
                increment_from_wire(v1::Addition { key, by, bounded_key, at_least, at_most, ..Default::default() })?;
            sync_write(key, Action::Increment(by, ttl_if_set(ttl_ms)?, bounds), Condition::Always, session)
        }

        Some(op::Operation::Transact(request)) => Ok(Operation::Transact(Box::new(transaction_from_wire(request)?))),
        Some(op::Operation::Changes(request)) => Ok(Operation::Changes(Box::new(changes_request_from_wire(request)?))),
        Some(op::Operation::Execute(request)) => Ok(Operation::Transact(Box::new(execution_from_wire(*request)?))),
        Some(op::Operation::AwaitMessages(wait)) => Ok(Operation::AwaitMessages(Box::new(wait_from_wire(wait)?))),
        Some(op::Operation::Snapshot(request)) => {
            Ok(Operation::Snapshot(Box::new(snapshot_request_from_wire(*request)?)))
        }

        // Clients recognize the first three words, and report the error as `Unsupported`.
        None => Err(Error::invalid(
            "an unknown operation; this version knows get, put, delete, open_session, wait_durable, page, put_with_ttl, \
             renew, get_ttl, increment, transact, changes, execute, await_messages and snapshot",
        )),
    }
}

/// Decodes and validates a get request.
pub(crate) fn get_from_wire(get: v1::GetRequest) -> Result<Operation, Error> {
    let consistency = consistency_from_wire(get.consistency, get.age_ms_max)?;
    Ok(Operation::Get { key: Key::new(get.key)?, consistency })
}

/// Decodes and validates a put request.
pub(crate) fn put_from_wire(put: v1::PutRequest) -> Result<Operation, Error> {
    put_as(put, Action::Put)
}

fn put_with_ttl_from_wire(request: v1::PutWithTtlRequest) -> Result<Operation, Error> {
    let put =
        request.put.ok_or_else(|| Error::invalid("put_with_ttl without a put; give the key and the value in `put`"))?;
    match ttl_unless("keep_ttl", request.keep_ttl, request.ttl_ms)? {
        Some(ttl) => put_as(put, |value| Action::PutWithTtl(value, ttl)),
        None => put_as(put, Action::PutKeepingTtl),
    }
}

/// Decodes a request's TTL from `millis`, or returns `None` if the request sets a flag such as `keep_ttl` instead.
/// `is_set` is that flag's value, and `flag` is its name for error messages. Fails if the request has both the flag and
/// a non-zero TTL.
fn ttl_unless(flag: &str, is_set: bool, millis: u64) -> Result<Option<Ttl>, Error> {
    match (is_set, millis) {
        (false, _) => Ttl::from_millis(millis).map(Some),
        (true, 0) => Ok(None),
        (true, _) => Err(Error::invalid(format!("the request has both a time to live and {flag}; leave one out"))),
    }
}

fn put_as(put: v1::PutRequest, action: impl FnOnce(Value) -> Action) -> Result<Operation, Error> {
    let condition = match put.condition {
        None | Some(v1::put_request::Condition::IfAbsent(false)) => Condition::Always,
        Some(v1::put_request::Condition::IfAbsent(true)) => Condition::Absent,
        Some(v1::put_request::Condition::IfRevision(revision)) => condition_on(revision),
    };
    let write = Write {
        key: Key::new(put.key)?,
        action: action(Value::new(put.value)?),
        condition,
        return_previous: put.return_previous,
        session: session_from_wire(put.session)?,
    };
    Ok(Operation::Write { write, durability: durability_from_wire(put.durability)? })
}

/// Decodes and validates a delete request.
pub(crate) fn delete_from_wire(delete: v1::DeleteRequest) -> Result<Operation, Error> {
    let condition = match delete.condition {
        None | Some(v1::delete_request::Condition::IfAbsent(false)) => Condition::Always,
        Some(v1::delete_request::Condition::IfAbsent(true)) => Condition::Absent,
        Some(v1::delete_request::Condition::IfRevision(revision)) => condition_on(revision),
    };
    let write = Write {
        key: Key::new(delete.key)?,
        action: Action::Delete,
        condition,
        return_previous: delete.return_previous,
        session: session_from_wire(delete.session)?,
    };
    Ok(Operation::Write { write, durability: durability_from_wire(delete.durability)? })
}

/// Builds a write operation with sync durability, regardless of the cluster's default.
fn sync_write(
    key: Key,
    action: Action,
    condition: Condition,
    session: Option<v1::SessionStamp>,
) -> Result<Operation, Error> {
    let write = Write { key, action, condition, return_previous: false, session: session_from_wire(session)? };
    Ok(Operation::Write { write, durability: Some(Durability::Sync) })
}

/// Converts an expected revision into a write condition. As everywhere else, revision 0 means that the key is absent.
fn condition_on(revision: u64) -> Condition {
    if revision == 0 { Condition::Absent } else { Condition::RevisionIs(Revision(revision)) }
}

/// Returns the API method under which the metrics count an operation.
pub(crate) fn method_of(operation: &Operation) -> Method {
    match operation {
        Operation::Get { .. } => Method::Get,
        Operation::Write { write, .. } => match write.action {
            Action::Put(_) => Method::Put,
            Action::Delete => Method::Delete,
            Action::PutWithTtl(..) | Action::PutKeepingTtl(_) => Method::PutWithTtl,
            Action::Renew(_) | Action::Persist => Method::Renew,
            Action::Increment(..) => Method::Increment,
        },
        Operation::GetTtl { .. } => Method::GetTtl,
        Operation::Transact(transaction) if transaction.computes() => Method::Execute,
        Operation::Transact(_) => Method::Transact,
        Operation::AwaitMessages(_) => Method::AwaitMessages,
        Operation::Page { .. } => Method::Page,
        Operation::Changes(_) => Method::Changes,
        Operation::Snapshot(request) => match **request {
            SnapshotRequest::Get(..) => Method::Get,
            SnapshotRequest::Page(..) => Method::Page,
            SnapshotRequest::Open(..)
            | SnapshotRequest::Renew(_)
            | SnapshotRequest::RenewEvictable(..)
            | SnapshotRequest::Close(..) => Method::Snapshot,
        },
        Operation::OpenSession(..) => Method::OpenSession,
        Operation::WaitDurable { .. } => Method::WaitDurable,
        Operation::Step(_) | Operation::Backup(_) | Operation::ChangeCluster(_) | Operation::TransferLeader { .. } => {
            Method::Other
        }
    }
}

/// Classifies an operation for routing: which replicas may execute it, and whether it is safe to send twice.
pub(crate) fn kind_of(operation: &Operation) -> OperationKind {
    match operation {
        Operation::Get { consistency, .. }
        | Operation::GetTtl { consistency, .. }
        | Operation::Page { consistency, .. } => {
            if *consistency == Consistency::Linearizable {
                OperationKind::Read
            } else {
                OperationKind::ReadAnywhere
            }
        }
        Operation::AwaitMessages(_) | Operation::Snapshot(_) => OperationKind::Read,
        Operation::Write { write, .. } if write.session.is_none() => OperationKind::Write,
        Operation::Transact(transaction) if transaction.session.is_none() => {
            if transaction.is_read_only() {
                OperationKind::Read
            } else {
                OperationKind::Write
            }
        }
        Operation::Write { .. }
        | Operation::Transact(_)
        | Operation::Changes(_)
        | Operation::OpenSession(..)
        | Operation::WaitDurable { .. }
        | Operation::Step(_)
        | Operation::Backup(_)
        | Operation::ChangeCluster(_)
        | Operation::TransferLeader { .. } => OperationKind::SessionWrite,
    }
}

/// Returns the hash ring position that determines which shard a unary (non-batch) call is routed to. A call without a
/// key gets the default position, and is rejected later when it is decoded.
pub(crate) fn position_of(call: &op::Operation) -> Result<Position, Error> {
    use op::Operation as Call;
    let key = match call {
        Call::Get(get) | Call::GetTtl(get) => Some(&get.key),
        Call::Put(put) => Some(&put.key),
        Call::Delete(delete) => Some(&delete.key),
        Call::PutWithTtl(request) => request.put.as_ref().map(|put| &put.key),
        Call::Renew(renew) => Some(&renew.key),
        Call::Increment(add) => Some(if add.key.is_empty() { &add.bounded_key } else { &add.key }),
        Call::Transact(request) => return position_of_transaction(request),
        Call::OpenSession(open) => Key::new(open.key.clone()).map(|_| Some(&open.key))?,
        Call::Execute(request) => match (&request.topic, request.increments.first()) {
            (Some(command), _) => return position_of_partition(&command.partition),
            (None, Some(add)) => {
                [&add.key, &add.bounded_key, &add.expiring_key].into_iter().find(|key| !key.is_empty())
            }
            (None, None) => return request.transaction.as_ref().map_or(Ok(Position(0)), position_of_transaction),
        },
        Call::AwaitMessages(wait) => return position_of_partition(&wait.partition),
        Call::Page(page) => return Ok(page_request_from_wire(page.clone())?.arc.first),
        Call::WaitDurable(_) | Call::Changes(_) | Call::Snapshot(_) => {
            return Err(Error::invalid("this operation is not available as a single call; send it on a batch stream"));
        }
    };
    Ok(key.map_or_default(|key| position(key)))
}

fn position_of_transaction(request: &v1::TransactRequest) -> Result<Position, Error> {
    let first = request.requirements.first();
    let required = first.filter(|requirement| requirement.range.is_none()).map(|requirement| &requirement.key);
    let written = request.mutations.first().map(|one| if one.key.is_empty() { &one.key_keeping_ttl } else { &one.key });
    match (written.or(required).or(request.reads.first()), first.and_then(|requirement| requirement.range.as_ref())) {
        (None, Some(range)) => Ok(position(range_requirement_from_wire(range.clone())?.from.as_bytes())),
        (key, _) => Ok(key.map_or_default(|key| position(key))),
    }
}

fn position_of_partition(partition: &Option<v1::TopicPartition>) -> Result<Position, Error> {
    Ok(position(partition_from_wire(partition.clone())?.0.prefix()))
}

/// Returns a write request's session stamp (its idempotency key), if it has one.
pub(crate) fn stamp_of(call: &mut op::Operation) -> Option<&mut v1::SessionStamp> {
    match call {
        op::Operation::Put(put) => put.session.as_mut(),
        op::Operation::Delete(delete) => delete.session.as_mut(),
        op::Operation::PutWithTtl(request) => request.put.as_mut().and_then(|put| put.session.as_mut()),
        op::Operation::Renew(renew) => renew.session.as_mut(),
        op::Operation::Increment(increment) => increment.session.as_mut(),
        op::Operation::Transact(transaction) => transaction.session.as_mut(),
        op::Operation::Execute(request) => request.transaction.as_mut()?.session.as_mut(),
        op::Operation::Get(_)
        | op::Operation::GetTtl(_)
        | op::Operation::Page(_)
        | op::Operation::Changes(_)
        | op::Operation::AwaitMessages(_)
        | op::Operation::OpenSession(_)
        | op::Operation::Snapshot(_)
        | op::Operation::WaitDurable(_) => None,
    }
}

/// Forces a write to use sync durability, so that it waits for the commit regardless of what the client requested.
pub(crate) fn make_sync(call: &mut op::Operation, operation: &mut Operation) {
    match call {
        op::Operation::Put(put) | op::Operation::PutWithTtl(v1::PutWithTtlRequest { put: Some(put), .. }) => {
            put.durability = v1::Durability::Sync.into()
        }
        op::Operation::Delete(delete) => delete.durability = v1::Durability::Sync.into(),
        // These operations are either always sync or rejected.
        op::Operation::PutWithTtl(_)
        | op::Operation::Renew(_)
        | op::Operation::Increment(_)
        | op::Operation::Execute(_)
        | op::Operation::Transact(_) => {}
        op::Operation::Get(_)
        | op::Operation::GetTtl(_)
        | op::Operation::Page(_)
        | op::Operation::Changes(_)
        | op::Operation::AwaitMessages(_)
        | op::Operation::OpenSession(_)
        | op::Operation::Snapshot(_)
        | op::Operation::WaitDurable(_) => {}
    }
    if let Operation::Write { durability, .. } = operation {
        *durability = Some(Durability::Sync);
    }
}

/// Returns the total size of the keys and values in an encoded response, in bytes.
pub(crate) fn read_bytes(answer: &result::Result) -> usize {
    let value_bytes = |entry: &Option<v1::Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
    match answer {
        result::Result::Get(got) => value_bytes(&got.entry),
        result::Result::GetTtl(got) => value_bytes(&got.entry),
        result::Result::Write(written) => {
            match written.previous.as_ref().and_then(|previous| previous.state.as_ref()) {
                Some(previous::State::Entry(entry)) => entry.value.len(),
                _ => 0,
            }
        }
        result::Result::Page(page) => {
            let groups = page.groups.iter().map(|group| group.prefix.len() + GROUP_BYTES);
            page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).chain(groups).sum()
        }
        result::Result::Messages(messages) => messages.entries.iter().map(|entry| entry.value.len()).sum(),
        result::Result::Changes(found) => {
            found.changes.iter().chain(&found.listed).map(|event| event.key.len() + event.value.len()).sum()
        }
        result::Result::Transact(v1::TransactResponse {
            outcome: Some(v1::transact_response::Outcome::Committed(committed)),
            ..
        }) => committed.reads.iter().map(|read| value_bytes(&read.entry)).sum(),
        result::Result::Transact(_)
        | result::Result::Increment(_)
        | result::Result::Awaited(_)
        | result::Result::Snapshot(_)
        | result::Result::OpenSession(_)
        | result::Result::WaitDurable(_)
        | result::Result::Error(_) => 0,
    }
}

/// Encodes an operation's response or error as a batch stream result with the given id.
pub(crate) fn answer_to_result(id: u64, result: Result<Answer, Error>) -> v1::Result {
    let result = result.and_then(answer_to_wire);
    let denied = result.as_ref().is_err_and(Error::is_denial);
    v1::Result { id, denied, result: Some(result.unwrap_or_else(|error| result::Result::Error(error_to_wire(&error)))) }
}

/// Encodes an operation's response for a batch stream or a single call.
pub(crate) fn answer_to_wire(answer: Answer) -> Result<result::Result, Error> {
    match answer {
        Answer::Got { .. } => answer_to_get(answer).map(result::Result::Get),
        Answer::Written { .. } | Answer::Accepted { .. } => answer_to_write(answer).map(result::Result::Write),
        Answer::SessionOpened(session) => {
            Ok(result::Result::OpenSession(v1::OpenSessionResponse { session: session.0 }))
        }
        Answer::GotTtl { entry, ttl_millis } => {
            Ok(result::Result::GetTtl(v1::GetTtlResponse { entry: entry.map(entry_to_wire), ttl_ms: ttl_millis }))
        }
        Answer::Counted { revision, number } => {
            Ok(result::Result::Increment(v1::IncrementResponse { value: number, revision: revision.0 }))
        }
        Answer::Transacted(transacted) => Ok(result::Result::Transact(transacted_to_wire(*transacted))),
        Answer::Page(page) => Ok(result::Result::Page(page_to_wire(*page))),
        Answer::Changes(changes) => Ok(result::Result::Changes(changes_to_wire(changes))),
        Answer::Awaited(is_ready) => Ok(result::Result::Awaited(is_ready)),
        Answer::Messages(messages) => {
            let entries = messages.into_iter().map(entry_to_wire).collect();
            Ok(result::Result::Messages(v1::AwaitedMessages { entries }))
        }
        Answer::Snapshot(answer) => Ok(result::Result::Snapshot(snapshot_answer_to_wire(*answer))),
        Answer::Durable => Ok(fate_to_result(v1::Fate::Durable)),
        Answer::Lost => Ok(fate_to_result(v1::Fate::Lost)),
        Answer::Forgotten => Ok(fate_to_result(v1::Fate::Unknown)),
        other @ (Answer::Stepped(_) | Answer::Backup(_) | Answer::ClusterChanged(_) | Answer::TransferBegun) => {
            Err(mismatch(&other))
        }
    }
}

/// Encodes the response to a get.
fn answer_to_get(answer: Answer) -> Result<v1::GetResponse, Error> {
    match answer {
        Answer::Got { entry, revision, age_micros } => Ok(v1::GetResponse {
            entry: entry.map(entry_to_wire),
            revision: revision.0,
            // Round up, so that the entry is never older than the reported age.
            age_ms: age_micros.map(|micros| micros.div_ceil(1_000)),
        }),
        other => Err(mismatch(&other)),
    }
}

/// Encodes the response to a put or a delete.
fn answer_to_write(answer: Answer) -> Result<v1::WriteResponse, Error> {
    match answer {
        Answer::Written { revision, previous, token } => Ok(v1::WriteResponse {
            revision: Some(revision.0),
            previous: previous_to_wire(previous),
            token: token.map(token_to_wire),
            durability: v1::Durability::Sync.into(),
        }),
        Answer::Accepted { token } => Ok(v1::WriteResponse {
            revision: None,
            previous: None,
            token: Some(token_to_wire(token)),
            durability: v1::Durability::Async.into(),
        }),
        other => Err(mismatch(&other)),
    }
}

fn fate_to_result(fate: v1::Fate) -> result::Result {
    result::Result::WaitDurable(v1::WaitDurableResponse { fate: fate.into() })
}

fn previous_to_wire(previous: Previous) -> Option<v1::Previous> {
    let state = match previous {
        Previous::NotAsked => return None,
        Previous::Absent => previous::State::Absent(true),
        Previous::Entry(entry) => previous::State::Entry(entry_to_wire(entry)),
        Previous::Unavailable => previous::State::Unavailable(true),
    };
    Some(v1::Previous { state: Some(state) })
}

fn mismatch(answer: &Answer) -> Error {
    Error::unknown(ErrorKind::Internal, format!("the response does not match the request: {answer:?}"))
}
