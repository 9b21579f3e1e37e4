//! Accessors for the parts of an operation that a client needs to send it: its kind, its destination and its session
//! stamp.

use kv_core::{
    command::SessionStamp,
    io::{Consistency, Operation},
    router::{Destination, OperationKind},
    types::{Key, ShardId},
};

/// Returns the operation's kind and destination, which the client's router uses to send and retry it. Every write to a
/// key is classified as a session write.
pub(super) fn routing(operation: &Operation) -> (OperationKind, Destination) {
    let reading = |consistency: &Consistency| match consistency {
        Consistency::Linearizable => OperationKind::Read,
        _ => OperationKind::ReadAnywhere,
    };
    match operation {
        Operation::Get { key, consistency } | Operation::GetTtl { key, consistency } => {
            (reading(consistency), key.into())
        }
        Operation::Page { request, consistency } => (reading(consistency), Destination::Position(request.arc.first)),
        Operation::Changes(request) => (OperationKind::ReadAnywhere, Destination::Position(request.arc.first)),
        Operation::Write { write, .. } => (OperationKind::SessionWrite, (&write.key).into()),
        Operation::Transact(transaction) => {
            (OperationKind::SessionWrite, Destination::Position(transaction.position()))
        }
        Operation::AwaitMessages(wait) => (OperationKind::Read, wait.partition.head().into()),
        Operation::OpenSession(..) => (OperationKind::SessionWrite, Destination::Shard(ShardId(0))),
        Operation::WaitDurable { token } => (OperationKind::Read, Destination::Shard(token.shard)),
        Operation::Step(_)
        | Operation::Backup(_)
        | Operation::Snapshot(_)
        | Operation::TransferLeader { .. }
        | Operation::ChangeCluster(_) => (OperationKind::Write, Destination::Shard(ShardId(0))),
    }
}

/// Returns how long a healthy node may hold back its response to `operation` (as in a long poll), in microseconds.
pub(super) fn wait_micros(operation: &Operation) -> u64 {
    if let Operation::AwaitMessages(wait) = operation { 1_000 * wait.millis } else { 0 }
}

/// Returns the key of a write or the first key of a transaction, and `None` for other operations.
pub(super) fn written_key(operation: &Operation) -> Option<&Key> {
    match operation {
        Operation::Write { write, .. } => Some(&write.key),
        Operation::Transact(transaction) => transaction.keys().next(),
        _ => None,
    }
}

pub(super) fn stamp_of(operation: &Operation) -> Option<SessionStamp> {
    match operation {
        Operation::Write { write, .. } => write.session,
        Operation::Transact(transaction) => transaction.session,
        _ => None,
    }
}

pub(super) fn set_stamp(operation: &mut Operation, stamp: Option<SessionStamp>) {
    match operation {
        Operation::Write { write, .. } => write.session = stamp,
        Operation::Transact(transaction) => transaction.session = stamp,
        _ => {}
    }
}
