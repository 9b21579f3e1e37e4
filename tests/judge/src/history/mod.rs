//! The history of a test run as clients observed it: each operation's request and response, and when both happened.
//!
//! The history is all that the checkers know about clients. It can be printed with one line per operation and parsed
//! again (see [`text`]), so a failing history can be saved and rechecked. Three rules make it precise:
//!
//! - a [`Moment`] carries the simulator's event number, so all requests and responses are totally ordered;
//! - no two puts in a run write the same value, so a read identifies the write that it observed;
//! - a response records everything the client received (revision, previous entry, token and age), because each of these
//!   comes with a guarantee.
//!
//! *Caveat*: keys and values are stored as a [`Name`]. Small ones are stored verbatim, but large ones are reduced to a
//! prefix, their length and a hash. A saved history can therefore be checked, but not replayed against a server.

pub mod edn;
pub mod index;
pub mod jepsen;
pub mod json;
pub mod recorder;
pub mod run;
pub mod text;
pub mod transactions;

use std::{fmt, sync::Arc};

use kv_core::{
    command::Condition,
    error::{ErrorKind, Outcome},
    types::{Revision, Sequence, SessionId, ShardId, Token},
};
use xxhash_rust::xxh3::xxh3_128;

/// An error from parsing a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadError {
    /// The 1-based number of the invalid line, or 0 if the error applies to the input as a whole.
    pub line: usize,
    /// The error message, which typically describes what was expected and what was found.
    pub what: String,
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.what),
            line => write!(f, "line {line}: {}", self.what),
        }
    }
}

impl std::error::Error for ReadError {}

/// A point in time during a test run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment {
    /// The run-wide event number, which totally orders moments. Later events have strictly higher numbers.
    pub event: u64,
    /// Microseconds since the start of the run, in simulated time if the run is simulated. Several events can share a
    /// timestamp.
    pub micros: u64,
}

impl Moment {
    /// Checks that the moments could come from a single run: event numbers are unique, and time never goes backwards as
    /// they increase.
    fn check_one_run(mut moments: Vec<Self>) -> Result<(), String> {
        moments.sort_unstable();
        let clash = moments.windows(2).find(|pair| pair[0].event == pair[1].event || pair[0].micros > pair[1].micros);
        match clash {
            None => Ok(()),
            Some(pair) if pair[0].event == pair[1].event => Err(format!("event {} is given twice", pair[0].event)),
            Some(pair) => Err(format!("time goes back from event@micros {} to {}", pair[0], pair[1])),
        }
    }
}

/// The outcome of an operation, in Jepsen's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationOutcome {
    /// The operation took effect.
    Ok,
    /// The operation did not take effect.
    Fail,
    /// The outcome is unknown: the operation may have taken effect, or still may.
    Info,
}

/// A key or value as stored in a history. It is a string without whitespace, and two names are equal if and only if the
/// original bytes are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<str>);

/// Maximum size of a key or value, in bytes, that a [`Name`] stores in full. Anything larger is reduced to a prefix,
/// its length and a hash.
const NAME_BYTES_MAX: usize = 48;

/// A single client operation in a history: a request and its response, if any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The operation's id. [`History::invoke`] assigns the operation's index in the history.
    pub id: u64,
    /// The id of the client that issued the operation. A client can have many operations in flight.
    pub client: u64,
    /// The request that the client sent.
    pub call: Call,
    /// When the client invoked the operation.
    pub invoked: Moment,
    /// The request ids under which the operation was sent, in order. A client only switches to a new id once it knows
    /// that no earlier attempt was applied.
    pub stamps: Vec<Stamp>,
    /// When the response arrived and what it was, or `None` if there was no response.
    pub completed: Option<(Moment, Answer)>,
}

/// A client request, as recorded in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Reads a key.
    Get {
        /// The key to read.
        key: Name,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Puts or deletes a key.
    Write {
        /// The key to write.
        key: Name,
        /// The value to put, which is unique within the history, or `None` to delete the key.
        value: Option<Name>,
        /// The precondition that must hold for the write to take effect.
        condition: Condition,
        /// Whether the client requested the key's previous entry.
        return_previous: bool,
        /// Whether the write is sync or async, which determines when it may be acknowledged.
        mode: Mode,
    },
    /// Waits to find out whether an earlier write became durable.
    WaitDurable {
        /// The token that identifies the earlier write.
        token: Token,
    },
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read observes every write that was acknowledged before the read was invoked.
    Linearizable,
    /// The read observes a state that is at most this many microseconds old.
    Bounded(u64),
    /// The read observes a state that was current at some point, however long ago.
    Stale,
}

/// The durability mode of a write, which determines when it may be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The write is acknowledged after a quorum has synced it and the leader has applied it.
    Sync,
    /// The write is acknowledged as soon as it is in the leader's memory.
    Async,
}

/// A write's request id: its sequence number within a session on one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// The shard that the session belongs to.
    pub shard: ShardId,
    /// The session in which the write was sent.
    pub session: SessionId,
    /// The write's sequence number within the session.
    pub sequence: Sequence,
}

/// The response that a client received, as recorded in a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The read succeeded.
    Read {
        /// The entry that was read, or `None` if the key was absent.
        entry: Option<ObservedEntry>,
        /// The shard's revision at the point in time that the read observed, if the response included it.
        at: Option<Revision>,
        /// Upper bound on the staleness of the returned data at the time of the response, or 0 for a linearizable read.
        /// The unit is microseconds of *simulated* time. Staleness that a node measured on its own clock is converted
        /// when it is recorded, rounding up.
        age_micros: u64,
    },
    /// The write was committed and applied. Both sync and async writes can get this response.
    Written {
        /// The revision of the write, or 0 if it changed nothing because it deleted an absent key.
        revision: Revision,
        /// The key's entry before the write.
        previous: Previous,
        /// The write's position in the Raft log, if the response included it.
        token: Option<Token>,
    },
    /// An async write was acknowledged before it committed, so it can still be lost.
    Accepted {
        /// The write's position in the Raft log of the leader that acknowledged it.
        token: Token,
    },
    /// The response to a `wait_durable` request.
    Durability(Durability),
    /// The request failed with an error.
    Failed {
        /// The error kind, which indicates what the client should do next.
        kind: ErrorKind,
        /// Whether the operation is known not to have taken effect, or its outcome is unknown.
        outcome: Outcome,
        /// For a `Conflict` error, the key's current revision, or 0 if the key was absent.
        current: Option<Revision>,
    },
}

/// A key's value and revision, as observed by a client.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObservedEntry {
    /// The revision at which the value was written.
    pub revision: Revision,
    /// The value that the client observed.
    pub value: Name,
}

/// What a client learned about a key's entry before its write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The key's entry before the write is unknown, because the client didn't request it or the node no longer had it.
    Unknown,
    /// The key did not exist before the write.
    Absent,
    /// The key had this entry before the write.
    Entry(ObservedEntry),
}

/// The result of a `wait_durable` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The write was applied, and is as durable as a synchronous write.
    Durable,
    /// The write was not applied and never will be.
    Lost,
    /// It can no longer be determined whether the write was applied, because the write is too old.
    Unknown,
}

/// All client operations of a test run, in invocation order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    operations: Vec<Operation>,
}

impl Name {
    /// Converts a key or value to the escaped string that represents it in a history. A large input is reduced to its
    /// prefix, length and hash.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.len() <= NAME_BYTES_MAX {
            return Self(escaped(bytes).into());
        }
        let hash = xxh3_128(bytes);
        Self(format!("{}~{}~{hash:032x}", escaped(&bytes[..16]), bytes.len()).into())
    }

    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Escapes unprintable bytes, spaces, `~` and `:`, so that a key or value can't be mistaken for several fields in the
/// text format of a history. Empty input becomes `\0`, which no other input produces (a zero byte becomes `\x00`).
fn escaped(bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "\\0".into();
    }
    let mut out = String::with_capacity(bytes.len());
    for &byte in bytes {
        match byte {
            b' ' | b'~' | b':' => out.push_str(&format!("\\x{byte:02x}")),
            _ => out.extend(byte.escape_ascii().map(char::from)),
        }
    }
    out
}

impl Name {
    /// Creates a name from its printed form. The text is used verbatim, because escaping it a second time would change
    /// it.
    pub(crate) fn from_escaped(text: &str) -> Self {
        Self(text.into())
    }

    /// Converts a key or value from another program's history file to a `Name`, the string that represents it in a
    /// history. The text is only escaped if it is empty, or contains whitespace or control characters.
    pub(crate) fn from_external(text: &str) -> Self {
        let breaks = |letter: char| letter.is_whitespace() || letter.is_control();
        if text.is_empty() || text.contains(breaks) { Self::untruncated(text) } else { Self::from_escaped(text) }
    }

    /// Creates a name that keeps the entire text, however large. Use this for values that a workload's checker needs to
    /// parse, such as lists.
    #[must_use]
    pub fn untruncated(text: &str) -> Self {
        Self(escaped(text.as_bytes()).into())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Name {
    fn from(text: &str) -> Self {
        Self::of(text.as_bytes())
    }
}

impl Call {
    /// Returns the key that the request reads or writes, or `None` for `wait_durable`.
    #[must_use]
    pub fn key(&self) -> Option<&Name> {
        match self {
            Self::Get { key, .. } | Self::Write { key, .. } => Some(key),
            Self::WaitDurable { .. } => None,
        }
    }
}

impl Operation {
    /// Returns the operation's response, or `None` if there was none.
    #[must_use]
    pub fn answer(&self) -> Option<&Answer> {
        self.completed.as_ref().map(|(_, answer)| answer)
    }

    /// Checks whether this is a write whose outcome the client doesn't know, so that it may have taken effect or still
    /// may. That is the case if there was no response, the error had an unknown outcome, or the write was acknowledged
    /// before it committed.
    #[must_use]
    pub fn is_open_write(&self) -> bool {
        let open = match self.answer() {
            None | Some(Answer::Accepted { .. } | Answer::Failed { outcome: Outcome::Unknown, .. }) => true,
            Some(_) => false,
        };
        open && matches!(self.call, Call::Write { .. })
    }
}

impl History {
    /// Creates a history from the given operations, without sorting or validating them.
    #[must_use]
    pub fn from_operations(operations: Vec<Operation>) -> Self {
        Self { operations }
    }

    /// Sorts the operations into invocation order, as the checkers require, and validates their timestamps. This is
    /// meant for histories written by other programs.
    ///
    /// # Errors
    /// Returns a description of the inconsistency if an operation completes before it is invoked, if two events share a
    /// number, or if time goes backwards.
    pub fn in_order(mut self) -> Result<Self, String> {
        self.operations.sort_by_key(|operation| operation.invoked);
        let answered =
            self.operations.iter().filter_map(|operation| Some((operation.completed.as_ref()?.0, operation)));
        if let Some((at, operation)) = answered.clone().find(|(at, operation)| at.event <= operation.invoked.event) {
            return Err(format!("operation {} was called at {} and answered at {at}", operation.id, operation.invoked));
        }
        let answered = answered.map(|(at, _)| at);
        Moment::check_one_run(self.operations.iter().map(|operation| operation.invoked).chain(answered).collect())?;
        Ok(self)
    }

    /// Records an invocation and returns its operation id, to be passed to [`History::stamp`] and
    /// [`History::complete`].
    pub fn invoke(&mut self, client: u64, call: Call, at: Moment) -> u64 {
        let id = self.operations.len() as u64;
        self.operations.push(Operation { id, client, call, invoked: at, stamps: Vec::new(), completed: None });
        id
    }

    /// Records a request id under which a write is sent. Duplicates are ignored.
    ///
    /// # Panics
    /// Panics if there is no operation with this id, which indicates a bug in the recorder.
    pub fn stamp(&mut self, id: u64, stamp: Stamp) {
        let stamps = &mut self.operations[index(id)].stamps;
        if !stamps.contains(&stamp) {
            stamps.push(stamp);
        }
    }

    /// Records the response to an operation.
    ///
    /// # Panics
    /// Panics if there is no operation with this id, if it already has a response, or if `at` is not after its
    /// invocation. Each indicates a bug in the recorder.
    pub fn complete(&mut self, id: u64, answer: Answer, at: Moment) {
        let operation = &mut self.operations[index(id)];
        assert!(operation.completed.is_none(), "operation {id} was answered twice");
        assert!(operation.invoked.event < at.event, "operation {id} was answered before its call");
        operation.completed = Some((at, answer));
    }

    /// Returns all operations in invocation order.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }
}

fn index(id: u64) -> usize {
    usize::try_from(id).expect("an operation's number is an index into memory")
}
