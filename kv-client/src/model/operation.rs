//! Operations and answers, as the request builders exchange them with both backends: a cluster, and the store in
//! memory.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use kv_core::{
    command::{Action, Condition, Transacted, Transaction},
    range::KeyRange,
    scan::{Found, Page, PageRequest},
    topic::Wait,
    types::{Entry, Key, Token, Ttl},
    watch::{self, News, Start},
};

use super::{
    error::{Error, ErrorKind, Outcome, Result},
    types::{Consistency, Durability, Fate, Read, Receipt},
};

/// An operation. Its key and value are within their bounds.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Reads a key.
    Get {
        /// The key.
        key: Key,
        /// The consistency of the read.
        consistency: Consistency,
        /// The parts of the key to read.
        read: KeyRead,
    },
    /// Reads the first keys of a range in one shard.
    Page {
        /// The range, and the size of the page.
        request: Box<PageRequest>,
        /// The consistency of the read.
        consistency: Consistency,
    },
    /// Changes a key.
    Write(Write),
    /// Runs a transaction that [`Transaction::check`] has accepted.
    Transact(Box<Transaction>),
    /// Waits until an async write is durable or lost.
    WaitDurable(Token),
    /// Waits for messages of a topic.
    AwaitMessages(Box<Wait>),
}

/// The kinds of reads of one key. All are routed, retried and made to fail alike.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyRead {
    /// Its entry.
    Entry,
    /// Its entry, and the time that it has left.
    Ttl,
}

impl Operation {
    /// Its name in traces.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Get { read: KeyRead::Entry, .. } => "get",
            Self::Get { read: KeyRead::Ttl, .. } => "ttl",
            Self::Page { .. } => "scan",
            Self::Write(write) => match write.action {
                Action::Put(_) | Action::PutWithTtl(..) | Action::PutKeepingTtl(_) => "put",
                Action::Renew(_) => "renew",
                Action::Persist => "remove_ttl",
                Action::Increment(..) => "increment",
                Action::Delete => "delete",
            },
            Self::Transact(_) => "transact",
            Self::WaitDurable(_) => "wait_durable",
            Self::AwaitMessages(_) => "await_messages",
        }
    }

    /// Its outcome, if nothing is known about its attempts.
    pub(crate) fn outcome_if_cancelled(&self) -> Outcome {
        if matches!(self, Self::Write(_) | Self::Transact(_)) { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// The key by which a write or a transaction finds its shard and its session; `None` for all other operations.
    pub(crate) fn session_key(&self) -> Option<&Key> {
        match self {
            Self::Write(write) => Some(&write.key),
            Self::Transact(transaction) => transaction.keys().next(),
            Self::Get { .. } | Self::Page { .. } | Self::AwaitMessages(_) | Self::WaitDurable(_) => None,
        }
    }
}

/// A change of one key.
#[derive(Clone)]
pub(crate) struct Write {
    /// The key.
    pub(crate) key: Key,
    /// The change.
    pub(crate) action: Action,
    /// The write is done only if this condition holds.
    pub(crate) condition: Condition,
    /// Whether to return the key's previous entry.
    pub(crate) return_previous: bool,
    /// The durability; `None` for the cluster's default.
    pub(crate) durability: Option<Durability>,
}

impl fmt::Debug for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Write")
            .field("key", &self.key)
            .field("condition", &self.condition)
            .field("durability", &self.durability)
            .finish_non_exhaustive()
    }
}

/// The answer to a successful operation.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    /// To a `Get` of an entry.
    Read(Read),
    /// To a `Get` with the time to live.
    Found(Option<Found>),
    /// To `Page`.
    Page(Page),
    /// To `Write`, except for an increment.
    Receipt(Receipt),
    /// To an increment: the new number.
    Counted(i64),
    /// To `Transact`.
    Transacted(Transacted),
    /// To `WaitDurable`.
    Fate(Fate),
    /// To `AwaitMessages`: whether the caller should look.
    Awaited(bool),
    /// To a subscriber's `AwaitMessages`: its next messages, without a gap.
    Messages(Vec<Entry>),
}

/// The news of a watch that has started. It may go on after an error.
pub(crate) type Feed = BoxStream<'static, Result<(News, watch::WatchToken)>>;

/// The arguments of a watch, for both backends. The range is valid and not empty.
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) range: KeyRange,
    pub(crate) start: Start,
    pub(crate) keys_only: bool,
}

/// A key, if it is within its bounds.
pub(crate) fn key_of(key: &[u8]) -> Result<Key> {
    let mut short = ShortKey { bytes: [0; _], length: key.len() };
    let Some(room) = short.bytes.get_mut(..key.len()) else { return Ok(Key::new(Bytes::copy_from_slice(key))?) };
    room.copy_from_slice(key);
    Ok(Key::new(Bytes::from_owner(short))?)
}

/// A key that shares one allocation with its reference count. A plain copy allocates again when it is first cloned.
struct ShortKey {
    bytes: [u8; 64],
    length: usize,
}

impl AsRef<[u8]> for ShortKey {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// The error for an answer of the wrong kind. Neither backend gives one, unless it has a bug.
pub(crate) fn unexpected_answer(answer: &Answer) -> Error {
    Error::not_applied(ErrorKind::Internal, format!("the answer does not fit the request: {answer:?}"))
        .with_outcome(Outcome::Unknown)
}

/// A time to live, rounded up to milliseconds so that no key goes early.
pub(crate) fn ttl_of(ttl: Duration) -> Result<Ttl> {
    Ok(Ttl::from_millis(millis_rounded_up(ttl))?)
}

pub(crate) fn millis_rounded_up(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
