//! Converts the core's requests and responses into the calls and answers that the history records.

use kv_core::{
    command::{Action, Previous},
    error::Error,
    io::{self, Answer, Operation},
    types::{Durability, Entry},
};
use kv_judge::history::{self, Name, ObservedEntry};

/// Converts an operation into the form that the client history records. A node measures staleness with a clock that may
/// run slow, so the staleness limit of a bounded read is increased to allow for `slow_ppm_max`.
#[must_use]
pub fn call(operation: &Operation, slow_ppm_max: u64, async_by_default: bool) -> history::Call {
    match operation {
        Operation::Get { key, consistency } => history::Call::Get {
            key: Name::of(key.as_bytes()),
            consistency: match consistency {
                io::Consistency::Linearizable => history::Consistency::Linearizable,
                io::Consistency::Bounded { age_micros_max } => {
                    let slow = 1_000_000 - slow_ppm_max;
                    history::Consistency::Bounded((age_micros_max * 1_000_000).div_ceil(slow) + 1)
                }
                io::Consistency::Stale => history::Consistency::Stale,
            },
        },
        Operation::Write { write, durability } => history::Call::Write {
            key: Name::of(write.key.as_bytes()),
            value: value(&write.action),
            condition: write.condition,
            return_previous: write.return_previous,
            mode: match durability {
                Some(Durability::Async) => history::Mode::Async,
                None if async_by_default => history::Mode::Async,
                Some(Durability::Sync) | None => history::Mode::Sync,
            },
        },
        Operation::WaitDurable { token } => history::Call::WaitDurable { token: *token },
        _ => unreachable!("clients record reads, writes and waits only"),
    }
}

/// Converts a successful response into the form that the client history records. The staleness reported by a read must
/// already be converted to simulated time.
#[must_use]
pub fn answer(answer: &Answer) -> history::Answer {
    match answer {
        Answer::Got { entry, revision, age_micros } => history::Answer::Read {
            entry: entry.as_ref().map(seen),
            at: Some(*revision),
            age_micros: age_micros.unwrap_or(u64::MAX),
        },
        Answer::Written { revision, previous, token } => history::Answer::Written {
            revision: *revision,
            previous: match previous {
                Previous::NotAsked | Previous::Unavailable => history::Previous::Unknown,
                Previous::Absent => history::Previous::Absent,
                Previous::Entry(entry) => history::Previous::Entry(seen(entry)),
            },
            token: *token,
        },
        Answer::Accepted { token } => history::Answer::Accepted { token: *token },
        Answer::Durable => history::Answer::Durability(history::Durability::Durable),
        Answer::Lost => history::Answer::Durability(history::Durability::Lost),
        Answer::Forgotten => history::Answer::Durability(history::Durability::Unknown),
        _ => unreachable!("answers to what is not recorded are not recorded"),
    }
}

/// Converts an error into the form in which the client history records a failed operation.
#[must_use]
pub fn failure(error: &Error) -> history::Answer {
    history::Answer::Failed { kind: error.kind(), outcome: error.outcome(), current: error.current() }
}

/// Returns a short label for the kind of operation, such as `get` or `write-async`.
#[must_use]
pub fn operation_label(operation: &Operation) -> &'static str {
    match operation {
        Operation::Get { consistency: io::Consistency::Linearizable, .. } => "get",
        Operation::Get { consistency: io::Consistency::Bounded { .. }, .. } => "get-bounded",
        Operation::Get { consistency: io::Consistency::Stale, .. } => "get-stale",
        Operation::GetTtl { .. } => "get-ttl",
        Operation::Page { .. } => "page",
        Operation::Changes(_) => "changes",
        Operation::AwaitMessages(_) => "await-messages",
        Operation::Transact(transaction) if transaction.is_spread() => "transact-spread",
        Operation::Transact(_) => "transact",
        Operation::Step(_) => "step",
        Operation::Write { write, .. } if write.action.is_extended() => "write-timed-or-counted",
        Operation::Write { durability: Some(Durability::Async), .. } => "write-async",
        Operation::Write { .. } => "write",
        Operation::WaitDurable { .. } => "wait-durable",
        Operation::OpenSession(..) => "open-session",
        Operation::TransferLeader { .. } => "transfer",
        Operation::Backup(_) => "backup",
        Operation::Snapshot(_) => "snapshot",
        Operation::ChangeCluster(_) => "change-cluster",
    }
}

/// Returns a one-word label for an operation's result, such as `ok` or `conflict`.
#[must_use]
pub fn result_label(answer: &history::Answer) -> &'static str {
    use kv_core::error::{ErrorKind, Outcome};
    match answer {
        history::Answer::Failed { kind: ErrorKind::Conflict, .. } => "conflict",
        history::Answer::Failed { outcome: Outcome::Unknown, .. } => "unknown",
        history::Answer::Failed { .. } => "failed",
        history::Answer::Accepted { .. } => "accepted",
        history::Answer::Durability(history::Durability::Lost) => "lost",
        _ => "ok",
    }
}

/// Returns the value that a write stores, in the form that the client history records, or `None` for a delete.
#[must_use]
pub fn value(action: &Action) -> Option<Name> {
    action.value().map(|value| Name::of(value.as_bytes()))
}

/// Converts an entry that a client or checker observed into the form that the history records.
#[must_use]
pub fn seen(entry: &Entry) -> ObservedEntry {
    ObservedEntry { revision: entry.revision, value: Name::of(entry.value.as_bytes()) }
}
