//! The record of what clients saw: every operation with its call, its answer, and the moments of both.
//!
//! The judges of a run learn nothing else about clients. A history is printed as one line per operation and can be read
//! back (see [`text`]), so that a failing one is kept and judged again. Three rules make it precise:
//!
//! - a [`Moment`] carries the number of the simulator's event, so that the order of all calls and answers is total;
//! - no two puts of a run write the same value, so that a read identifies the write that it saw;
//! - an answer holds all that the client was told (revision, previous entry, token, age), since each of these is a
//!   promise.
//!
//! *Caveat*: keys and values are held as a [`Name`]. A short one is the bytes themselves, a long one is their length
//! and hash. So a stored history can be judged, but not replayed against a server.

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

/// The reason why a text is no history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadError {
    /// The line, from 1; 0 for the whole text.
    pub line: usize,
    /// The expected text and the text that was found.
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

/// A point in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment {
    /// The number of the simulator's event. Later events have strictly greater numbers.
    pub event: u64,
    /// Simulated time in microseconds since the run began; many events may share it.
    pub micros: u64,
}

impl Moment {
    /// Checks that these moments have one counter of events, and one clock.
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

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It happened.
    Ok,
    /// It did not happen.
    Fail,
    /// It may have happened, or still may.
    Info,
}

/// A key or a value as a history holds it: text without blanks, equal iff the bytes are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(Arc<str>);

/// Maximum length of a key or value, in bytes, that a [`Name`] spells out. A longer one is held as its beginning,
/// length and hash.
const NAME_BYTES_MAX: usize = 48;

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Its number, which is its place in the history.
    pub id: u64,
    /// The client that called. A client may have many operations open.
    pub client: u64,
    /// The request.
    pub call: Call,
    /// The moment of the call.
    pub invoked: Moment,
    /// The session numbers under which the operation was sent, in order. There is more than one only if all but the
    /// last were proven not applied.
    pub stamps: Vec<Stamp>,
    /// The answer and its moment; `None` if no answer came.
    pub completed: Option<(Moment, Answer)>,
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Read a key.
    Get {
        /// The key.
        key: Name,
        /// How fresh the answer has to be.
        consistency: Consistency,
    },
    /// Change a key.
    Write {
        /// The key.
        key: Name,
        /// The value to put, unique in the history; `None` deletes.
        value: Option<Name>,
        /// The condition of the write.
        condition: Condition,
        /// Whether the previous entry was asked for.
        return_previous: bool,
        /// The moment at which the write may be acknowledged.
        mode: Mode,
    },
    /// Ask whether an earlier write became durable.
    WaitDurable {
        /// The write's token.
        token: Token,
    },
}

/// Required freshness of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before the call.
    Linearizable,
    /// The read sees a state of at most this age, in microseconds.
    Bounded(u64),
    /// The read sees some state that was once current.
    Stale,
}

/// The moment at which a write may be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// After a majority has synced it and the leader has applied it.
    Sync,
    /// As soon as it is in the leader's memory.
    Async,
}

/// A write's number in a session of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// The shard.
    pub shard: ShardId,
    /// The session.
    pub session: SessionId,
    /// The number.
    pub sequence: Sequence,
}

/// A client's answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The read succeeded.
    Read {
        /// The entry; `None` if the key was absent.
        entry: Option<ObservedEntry>,
        /// The shard's revision at that state, if the answer says it.
        at: Option<Revision>,
        /// Maximum age of the state when the answer was made, in microseconds of *simulated* time. A recorder that has
        /// the age by a node's own clock converts it, rounding up. 0 for a linearizable read.
        age_micros: u64,
    },
    /// The write was committed and applied, whether it was sync or async.
    Written {
        /// The new revision; 0 if the write changed nothing (the delete of an absent key).
        revision: Revision,
        /// The entry before the write.
        previous: Previous,
        /// The write's place in the log.
        token: Option<Token>,
    },
    /// An async write was acknowledged before it was committed, so it may still be lost.
    Accepted {
        /// The write's place in the log of the leader that acknowledged it.
        token: Token,
    },
    /// The answer to `wait_durable`.
    Durability(Durability),
    /// An error.
    Failed {
        /// The kind, which says what the caller should do next.
        kind: ErrorKind,
        /// Whether the operation took effect.
        outcome: Outcome,
        /// With `Conflict`: the key's revision, 0 if it was absent.
        current: Option<Revision>,
    },
}

/// An entry as a client saw it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObservedEntry {
    /// Its revision.
    pub revision: Revision,
    /// Its value.
    pub value: Name,
}

/// The entry before a write, as far as the client was told of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// Unknown: the client did not ask for it, or the node no longer remembers it.
    Unknown,
    /// The key was absent.
    Absent,
    /// It held this.
    Entry(ObservedEntry),
}

/// The answer of `wait_durable`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The write is applied and survives like a synchronous one.
    Durable,
    /// The write was not applied and never will be.
    Lost,
    /// The write is too old to tell.
    Unknown,
}

/// All operations of a run, in the order of their calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    operations: Vec<Operation>,
}

impl Name {
    /// The name of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.len() <= NAME_BYTES_MAX {
            return Self(escaped(bytes).into());
        }
        let hash = xxh3_128(bytes);
        Self(format!("{}~{}~{hash:032x}", escaped(&bytes[..16]), bytes.len()).into())
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Escapes unprintable bytes, blanks, `~` and `:`, so that a name never splits a line. Empty bytes are `\0`, which no
/// other bytes give (a zero byte is `\x00`).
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
    /// A name that was printed before. It is taken as it stands, since escaping it again would change it.
    pub(crate) fn from_escaped(text: &str) -> Self {
        Self(text.into())
    }

    /// A name from a file of another program. It is taken as it stands unless it would split a line.
    pub(crate) fn from_external(text: &str) -> Self {
        let breaks = |letter: char| letter.is_whitespace() || letter.is_control();
        if text.is_empty() || text.contains(breaks) { Self::untruncated(text) } else { Self::from_escaped(text) }
    }

    /// The name of a text that is kept whole at any length, because the judge of its workload reads it (a list, for
    /// example).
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
    /// The key that is read or written.
    #[must_use]
    pub fn key(&self) -> Option<&Name> {
        match self {
            Self::Get { key, .. } | Self::Write { key, .. } => Some(key),
            Self::WaitDurable { .. } => None,
        }
    }
}

impl Operation {
    /// The answer, if one came.
    #[must_use]
    pub fn answer(&self) -> Option<&Answer> {
        self.completed.as_ref().map(|(_, answer)| answer)
    }

    /// Whether this is a write that may still take effect, or may have, as far as its client knows: no answer came, the
    /// error says so, or the write was only accepted.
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
    /// A history of these operations.
    #[must_use]
    pub fn from_operations(operations: Vec<Operation>) -> Self {
        Self { operations }
    }

    /// The history in the order of its calls, which the judges need. For histories that other programs wrote.
    ///
    /// # Errors
    /// Two moments that can't belong to one run, in words.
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

    /// Records a call and gives its number, for [`History::stamp`] and [`History::complete`].
    pub fn invoke(&mut self, client: u64, call: Call, at: Moment) -> u64 {
        let id = self.operations.len() as u64;
        self.operations.push(Operation { id, client, call, invoked: at, stamps: Vec::new(), completed: None });
        id
    }

    /// Records the session number under which a write is sent; repeated ones are recorded once.
    ///
    /// # Panics
    /// If no call has this number, which means that the recorder is broken.
    pub fn stamp(&mut self, id: u64, stamp: Stamp) {
        let stamps = &mut self.operations[index(id)].stamps;
        if !stamps.contains(&stamp) {
            stamps.push(stamp);
        }
    }

    /// Records the answer to a call.
    ///
    /// # Panics
    /// If no call has this number, or it has an answer already. Either means that the recorder is broken.
    pub fn complete(&mut self, id: u64, answer: Answer, at: Moment) {
        let operation = &mut self.operations[index(id)];
        assert!(operation.completed.is_none(), "operation {id} was answered twice");
        assert!(operation.invoked.event < at.event, "operation {id} was answered before its call");
        operation.completed = Some((at, answer));
    }

    /// All operations, in the order of their calls.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }
}

fn index(id: u64) -> usize {
    usize::try_from(id).expect("an operation's number is an index into memory")
}
