//! A client wrapper that records every call and its full response in the run's history.
//!
//! Each call is recorded before it is sent, and its response after it arrives, so the recorded interval contains the
//! real one. If a future is dropped, its call remains without a response, and the checkers assume that it may still
//! take effect.

use std::time::Duration;

use kv_client::{Client, Durability as Asked, Entry, Error, ErrorKind as ClientKind, Fate, Receipt, Token};
use kv_core::{
    command::Condition,
    error::{ErrorKind, Outcome},
    types::Revision,
};
use kv_judge::history::{
    Answer, Call, Consistency, Durability, Mode, Name, ObservedEntry, Previous, recorder::Recorder,
};

/// Size to which `Caller::unique_value` pads large values.
const LARGE_VALUE_BYTES: usize = 700;

/// A logical client in a run, identified by its number. It makes one call at a time, and records each call in the
/// history.
#[derive(Debug)]
pub struct Caller {
    pub(super) client: Client,
    pub(super) recorder: Recorder,
    number: u64,
    values: u64,
    /// A suffix that this client appends to every key it sends to the cluster. The recorded history shows the keys
    /// without it.
    suffix: String,
    /// The deadline applied to each of this client's calls.
    pub deadline: Duration,
}

/// Describes a put or delete for a `Caller` to perform and record.
#[derive(Clone, Debug)]
pub struct Change {
    /// The key to write, without the run-specific suffix that `Caller` appends.
    pub key: String,
    /// The value to put, or `None` to delete the key. No two puts in a run may write the same value.
    pub value: Option<String>,
    /// The precondition that must hold for the write to be applied.
    pub condition: Condition,
    /// Whether to request the key's previous entry in the response.
    pub return_previous: bool,
    /// Whether the write is synchronous, or may be acknowledged before it is durable.
    pub mode: Mode,
}

/// The result of a write, reduced to the cases that the workloads distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteResult {
    /// The write was applied.
    Done,
    /// The write was acknowledged asynchronously. The token can be used to check whether it became durable.
    Accepted(Token),
    /// The write was rejected because its condition didn't hold.
    Conflict,
    /// The write failed for a reason other than a conflict. The history records whether it may have been applied.
    Failed,
}

impl Caller {
    /// Creates a recording client. `number` identifies it in the history, and must be unique within the run.
    #[must_use]
    pub fn new(client: Client, recorder: Recorder, number: u64, deadline: Duration) -> Self {
        Self { client, recorder, number, values: 0, suffix: String::new(), deadline }
    }

    pub(super) fn with_suffix(self, suffix: &str) -> Self {
        Self { suffix: suffix.to_owned(), ..self }
    }

    /// Returns the name under which `key` is stored in the cluster, which is `key` followed by the run's key suffix.
    pub(super) fn stored(&self, key: &str) -> String {
        format!("{key}{}", self.suffix)
    }

    /// Returns the number that identifies this client in the history.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns a string that is unique within the run, made from this client's number and a counter.
    pub fn unique(&mut self) -> String {
        self.values += 1;
        format!("{}.{}", self.number, self.values)
    }

    /// Returns a value that is unique within the run. Every third value is padded with repetitive data, so that
    /// checkpoint files contain compressed blocks.
    pub fn unique_value(&mut self) -> String {
        let value = self.unique();
        let bytes = if self.values.is_multiple_of(3) { LARGE_VALUE_BYTES } else { 0 };
        format!("{value:-<bytes$}")
    }

    /// Reads `key` and records the call. Returns `None` if the read failed, and `Some(None)` if the key doesn't exist.
    pub async fn get(&self, key: &str, consistency: Consistency) -> Option<Option<Entry>> {
        let call = Call::Get { key: Name::of(key.as_bytes()), consistency };
        let asked = match consistency {
            Consistency::Linearizable => kv_client::Consistency::Linearizable,
            Consistency::Bounded(micros) => kv_client::Consistency::Bounded(Duration::from_micros(micros)),
            Consistency::Stale => kv_client::Consistency::Stale,
        };
        let recorded = self.recorder.invoke(self.number, &call);
        let result = self.client.get(self.stored(key)).consistency(asked).deadline(self.deadline).read().await;
        match result {
            Ok(read) => {
                let answer = Answer::Read {
                    entry: read.entry.as_ref().map(seen),
                    at: Some(read.revision),
                    age_micros: read.age.map_or(u64::MAX, micros),
                };
                self.recorder.complete(recorded, &answer, &[]);
                Some(read.entry)
            }
            Err(error) => {
                self.recorder.complete(recorded, &failed(&error), &[]);
                None
            }
        }
    }

    /// Performs the put or delete described by `change`, and records the call.
    pub async fn write(&self, change: &Change) -> WriteResult {
        let call = Call::Write {
            key: Name::of(change.key.as_bytes()),
            value: change.value.as_deref().map(Name::untruncated),
            condition: change.condition,
            return_previous: change.return_previous,
            mode: change.mode,
        };
        let recorded = self.recorder.invoke(self.number, &call);
        let result = self.send(change).await;
        let (answer, write_result) = match &result {
            Ok(receipt) => written(receipt),
            Err(error) if error.kind() == ClientKind::Conflict => (failed(error), WriteResult::Conflict),
            Err(error) => (failed(error), WriteResult::Failed),
        };
        self.recorder.complete(recorded, &answer, &[]);
        write_result
    }

    async fn send(&self, change: &Change) -> kv_client::Result<Receipt> {
        let durability = match change.mode {
            Mode::Sync => Asked::Sync,
            Mode::Async => Asked::Async,
        };
        match &change.value {
            Some(value) => {
                let mut put = self
                    .client
                    .put(self.stored(&change.key), value.clone())
                    .durability(durability)
                    .deadline(self.deadline);
                put = match change.condition {
                    Condition::Always => put,
                    Condition::Absent => put.if_absent(),
                    Condition::RevisionIs(revision) => put.if_revision(revision),
                };
                if change.return_previous { put.return_previous().await } else { put.await }
            }
            None => {
                let mut delete =
                    self.client.delete(self.stored(&change.key)).durability(durability).deadline(self.deadline);
                delete = match change.condition {
                    Condition::Always => delete,
                    // Deletes have no if-absent condition, but requiring revision 0 is equivalent.
                    Condition::Absent => delete.if_revision(Revision(0)),
                    Condition::RevisionIs(revision) => delete.if_revision(revision),
                };
                if change.return_previous { delete.return_previous().await } else { delete.await }
            }
        }
    }

    /// Waits to learn whether the async write with this `token` became durable, and records the result.
    pub async fn wait_durable(&self, token: Token) {
        let recorded = self.recorder.invoke(self.number, &Call::WaitDurable { token });
        let answer = match self.client.wait_durable(token).deadline(self.deadline).await {
            Ok(Fate::Durable) => Answer::Durability(Durability::Durable),
            Ok(Fate::Lost) => Answer::Durability(Durability::Lost),
            Ok(Fate::Unknown) => Answer::Durability(Durability::Unknown),
            Err(error) => failed(&error),
        };
        self.recorder.complete(recorded, &answer, &[]);
    }
}

fn written(receipt: &Receipt) -> (Answer, WriteResult) {
    match (receipt.revision, receipt.token) {
        (Some(revision), token) => {
            let previous = match &receipt.previous {
                kv_client::Previous::NotAsked | kv_client::Previous::Unavailable => Previous::Unknown,
                kv_client::Previous::Absent => Previous::Absent,
                kv_client::Previous::Entry(entry) => Previous::Entry(seen(entry)),
            };
            (Answer::Written { revision, previous, token }, WriteResult::Done)
        }
        (None, Some(token)) => (Answer::Accepted { token }, WriteResult::Accepted(token)),
        // An acknowledgement with neither a log position nor a revision can't be checked, so treat its outcome as
        // unknown.
        (None, None) => (
            Answer::Failed { kind: ErrorKind::Internal, outcome: Outcome::Unknown, current: None },
            WriteResult::Failed,
        ),
    }
}

fn seen(entry: &Entry) -> ObservedEntry {
    ObservedEntry { revision: entry.revision, value: value(&entry.value) }
}

/// Converts a value read from the store to its representation in the history.
pub(super) fn value(bytes: &[u8]) -> Name {
    match std::str::from_utf8(bytes) {
        Ok(text) => Name::untruncated(text),
        // The clients only write UTF-8, so the checkers will reject this as a value that was never written.
        Err(_) => Name::of(bytes),
    }
}

pub(super) fn micros(age: Duration) -> u64 {
    u64::try_from(age.as_micros()).unwrap_or(u64::MAX)
}

fn failed(error: &Error) -> Answer {
    let kind = match error.kind() {
        ClientKind::Unavailable => ErrorKind::NoQuorum,
        ClientKind::Overloaded => ErrorKind::Overloaded,
        ClientKind::DiskFull => ErrorKind::DiskFull,
        ClientKind::Timeout => ErrorKind::Timeout,
        ClientKind::SessionExpired => ErrorKind::SessionExpired,
        ClientKind::Conflict => ErrorKind::Conflict,
        ClientKind::Invalid => ErrorKind::Invalid,
        ClientKind::WrongCluster => ErrorKind::WrongCluster,
        ClientKind::Corrupt => ErrorKind::Corrupt,
        _ => ErrorKind::Internal,
    };
    let outcome = match error.outcome() {
        kv_client::Outcome::NotApplied => Outcome::NotApplied,
        kv_client::Outcome::Unknown => Outcome::Unknown,
    };
    // The client doesn't report a revision for an absent key, so default to 0.
    let current = (kind == ErrorKind::Conflict).then(|| error.current().unwrap_or_default());
    Answer::Failed { kind, outcome, current }
}
