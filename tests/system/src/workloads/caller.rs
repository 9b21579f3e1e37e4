//! One client of a run. It makes calls, and records each with its full answer.
//!
//! A call is recorded before it is made and its answer after it came, so that the recorded interval holds the real one.
//! If a future is dropped, its call stays without an answer, and the judges assume that it may still take effect.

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

/// Bytes of a long value.
const LARGE_VALUE_BYTES: usize = 700;

/// A client with its own number, which makes one call at a time.
#[derive(Debug)]
pub struct Caller {
    pub(super) client: Client,
    pub(super) recorder: Recorder,
    number: u64,
    values: u64,
    /// The end of its keys in the store, which the history leaves out.
    suffix: String,
    /// Deadline of each call.
    pub deadline: Duration,
}

/// A write that is to be made.
#[derive(Clone, Debug)]
pub struct Change {
    /// The key.
    pub key: String,
    /// The value, which no other put of the run writes; `None` deletes.
    pub value: Option<String>,
    /// The condition of the write.
    pub condition: Condition,
    /// Whether the client asks for the previous entry.
    pub return_previous: bool,
    /// The moment at which the write may be acknowledged.
    pub mode: Mode,
}

/// The result of a write, as far as the workloads depend on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteResult {
    /// It was done.
    Done,
    /// It was acknowledged asynchronously.
    Accepted(Token),
    /// Its condition did not hold.
    Conflict,
    /// It failed for another reason. The history says whether it took effect.
    Failed,
}

impl Caller {
    /// A client with this number, which no other client of the run may have.
    #[must_use]
    pub fn new(client: Client, recorder: Recorder, number: u64, deadline: Duration) -> Self {
        Self { client, recorder, number, values: 0, suffix: String::new(), deadline }
    }

    pub(super) fn with_suffix(self, suffix: &str) -> Self {
        Self { suffix: suffix.to_owned(), ..self }
    }

    /// A key as the store has it.
    pub(super) fn stored(&self, key: &str) -> String {
        format!("{key}{}", self.suffix)
    }

    /// Its number.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// A text that no other caller of the run makes, and that this one makes only once.
    pub fn unique(&mut self) -> String {
        self.values += 1;
        format!("{}.{}", self.number, self.values)
    }

    /// A unique value. Every third is long and repetitive, so that checkpoint files get compressed blocks.
    pub fn unique_value(&mut self) -> String {
        let value = self.unique();
        let bytes = if self.values.is_multiple_of(3) { LARGE_VALUE_BYTES } else { 0 };
        format!("{value:-<bytes$}")
    }

    /// Reads a key: `None` if that failed.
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

    /// Makes a write.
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
                    // A delete has no condition for an absent key. Revision 0 has the same meaning.
                    Condition::Absent => delete.if_revision(Revision(0)),
                    Condition::RevisionIs(revision) => delete.if_revision(revision),
                };
                if change.return_previous { delete.return_previous().await } else { delete.await }
            }
        }
    }

    /// Asks whether an async write became durable.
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
        // An acknowledgement without a place in the log or a revision can't be judged, so it counts as unknown.
        (None, None) => (
            Answer::Failed { kind: ErrorKind::Internal, outcome: Outcome::Unknown, current: None },
            WriteResult::Failed,
        ),
    }
}

fn seen(entry: &Entry) -> ObservedEntry {
    ObservedEntry { revision: entry.revision, value: value(&entry.value) }
}

/// The value of an entry that was read.
pub(super) fn value(bytes: &[u8]) -> Name {
    match std::str::from_utf8(bytes) {
        Ok(text) => Name::untruncated(text),
        // No client wrote this: the judges refuse it as a value that was never written.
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
    // The client does not report the revision of an absent key, which is 0.
    let current = (kind == ErrorKind::Conflict).then(|| error.current().unwrap_or_default());
    Answer::Failed { kind, outcome, current }
}
