//! The operations and responses that the request builders exchange with a backend, which is either a cluster or the
//! in-memory store.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use kv_core::{
    command::{Action, Condition, Transacted, Transaction},
    range::KeyRange,
    router::{renews_deliveries, renews_key},
    scan::{Found, Page, PageRequest},
    topic::Wait,
    types::{Entry, Key, Token, Ttl},
    users::Need,
    watch::{self, News, Start, WatchOptions},
};

use super::{
    error::{Error, ErrorKind, Outcome, Result},
    types::{Consistency, Durability, Fate, Read, Receipt},
};

/// An operation for a backend to execute. Its key and value were already checked against the size limits.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Reads a key.
    Get {
        /// The key to read.
        key: Key,
        /// The consistency level of the read.
        consistency: Consistency,
        /// Whether to read just the entry, or its TTL too.
        read: KeyRead,
    },
    /// Reads one page of a scan: the first keys of a range within one shard.
    Page {
        /// The range to scan and the page size.
        request: Box<PageRequest>,
        /// The consistency level of the read.
        consistency: Consistency,
    },
    /// Writes or deletes a single key.
    Write(Write),
    /// Runs a transaction that has passed [`Transaction::check`].
    Transact(Box<Transaction>),
    /// Waits until an async write is durable or lost.
    WaitDurable(Token),
    /// Waits for new messages in a topic.
    AwaitMessages(Box<Wait>),
}

/// Selects whether a single-key read returns only the key's entry, or also its TTL. Both kinds of read use the same
/// routing, retries and failure injection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyRead {
    /// Reads the key's entry.
    Entry,
    /// Reads the key's entry and its remaining TTL.
    Ttl,
}

impl Operation {
    /// Returns the operation's name for tracing.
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

    /// Returns whether the operation only keeps a lock, a registration or a claimed message alive.
    pub(crate) fn is_renewal(&self) -> bool {
        match self {
            Self::Write(write) => renews_key(&write.action, &write.condition, write.return_previous),
            Self::Transact(transaction) => renews_deliveries(transaction),
            _ => false,
        }
    }

    /// Returns the outcome to report if the operation is cancelled and nothing is known about its attempts.
    pub(crate) fn outcome_if_cancelled(&self) -> Outcome {
        if matches!(self, Self::Write(_) | Self::Transact(_)) { Outcome::Unknown } else { Outcome::NotApplied }
    }

    /// Returns the permission that a write or transaction needs, or `Any` for all other operations.
    pub(crate) fn write_need(&self) -> Need<'_> {
        match self {
            Self::Write(write) => Need::Write(write.key.as_bytes()),
            Self::Transact(transaction) => Need::Transact(transaction),
            _ => Need::Any,
        }
    }

    /// Returns the key that determines the shard and session of a write or transaction, or `None` for all other
    /// operations.
    pub(crate) fn session_key(&self) -> Option<&Key> {
        match self {
            Self::Write(write) => Some(&write.key),
            Self::Transact(transaction) => transaction.keys().next(),
            Self::Get { .. } | Self::Page { .. } | Self::AwaitMessages(_) | Self::WaitDurable(_) => None,
        }
    }
}

/// A write to a single key, such as a put, delete or increment.
#[derive(Clone)]
pub(crate) struct Write {
    /// The key to write.
    pub(crate) key: Key,
    /// The change to apply to the key.
    pub(crate) action: Action,
    /// The condition that must hold for the write to be applied.
    pub(crate) condition: Condition,
    /// Whether to return the key's previous entry.
    pub(crate) return_previous: bool,
    /// The requested durability, or `None` for the cluster's default.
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

/// The response to a successful operation.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    /// The response to a `Get` that reads only the entry.
    Read(Read),
    /// The response to a `Get` that also reads the TTL, or `None` if the key is absent.
    Found(Option<Found>),
    /// One page of scan results, in response to a `Page` operation.
    Page(Page),
    /// The response to any `Write` other than an increment.
    Receipt(Receipt),
    /// The response to an increment: the counter's new value.
    Counted(i64),
    /// The result of a transaction, in response to `Transact`.
    Transacted(Transacted),
    /// The response to `WaitDurable`: whether the async write is durable or lost.
    Fate(Fate),
    /// The response to an `AwaitMessages` long poll: whether the caller should now check the topic for new messages.
    Awaited(bool),
    /// The response to a subscriber's `AwaitMessages`: the next messages in order, with no gaps.
    Messages(Vec<Entry>),
}

/// The stream of updates from a running watch, each with its resume token. The stream may continue after yielding an
/// error.
pub(crate) type Feed = BoxStream<'static, Result<(News, watch::WatchToken)>>;

/// The parameters of a watch, as passed to either backend. The range is valid and non-empty.
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) range: KeyRange,
    pub(crate) start: Start,
    pub(crate) options: WatchOptions,
}

/// Copies `key` into a `Key`, failing if its length is outside the allowed limits.
pub(crate) fn key_of(key: &[u8]) -> Result<Key> {
    let mut short = ShortKey { bytes: [0; _], length: key.len() };
    let Some(room) = short.bytes.get_mut(..key.len()) else { return Ok(Key::new(Bytes::copy_from_slice(key))?) };
    room.copy_from_slice(key);
    Ok(Key::new(Bytes::from_owner(short))?)
}

/// Inline storage for a small key, so that the key and its reference count share one allocation. A plain `Bytes` copy
/// would allocate again when it is first cloned.
struct ShortKey {
    bytes: [u8; 64],
    length: usize,
}

impl AsRef<[u8]> for ShortKey {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

/// Returns the error for a response of the wrong type, which indicates a bug in the backend.
pub(crate) fn unexpected_answer(answer: &Answer) -> Error {
    Error::not_applied(ErrorKind::Internal, format!("the response does not match the request: {answer:?}"))
        .with_outcome(Outcome::Unknown)
}

/// Converts a duration into a TTL, rounding up to whole milliseconds so that no key expires early.
pub(crate) fn ttl_of(ttl: Duration) -> Result<Ttl> {
    Ok(Ttl::from_millis(millis_rounded_up(ttl))?)
}

pub(crate) fn millis_rounded_up(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
