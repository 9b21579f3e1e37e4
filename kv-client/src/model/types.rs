//! The types of arguments and results.

use std::{fmt, time::Duration};

use bytes::Bytes;
use kv_core::scan::Found;

pub use kv_core::types::{NodeId, Revision, ShardId, Token};

/// The entry of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value.
    pub value: Bytes,
    /// The revision of the write: grows with every change in the key's shard.
    pub revision: Revision,
}

impl Entry {
    pub(crate) fn of(entry: kv_core::types::Entry) -> Self {
        Self { value: entry.value.as_bytes().clone(), revision: entry.revision }
    }
}

/// An entry with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyEntry {
    /// The key.
    pub key: Bytes,
    /// The value; empty if only keys were asked for.
    pub value: Bytes,
    /// The revision of the write.
    pub revision: Revision,
    /// The time that the key has left; zero if it is about to be deleted. `None` if it lives for ever, and in the events of
    /// a watch.
    pub ttl: Option<Duration>,
}

impl From<Found> for KeyEntry {
    fn from(Found { key, entry, ttl_millis }: Found) -> Self {
        let key = key.as_bytes().clone();
        let value = entry.value.as_bytes().clone();
        Self { key, value, revision: entry.revision, ttl: ttl_millis.map(Duration::from_millis) }
    }
}

/// The result of a read, with its age.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key's entry; `None` if the key is absent.
    pub entry: Option<Entry>,
    /// The shard's revision at which this result holds.
    pub revision: Revision,
    /// The greatest possible age of the result when the node answered: zero for a linearizable read; `None` for a stale
    /// read whose age the node could not determine. For an answer of the near-cache, it is the age when the cache answered.
    pub age: Option<Duration>,
}

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began.
    #[default]
    Linearizable,
    /// The read sees every write that was acknowledged longer ago than this. Any replica may answer.
    Bounded(Duration),
    /// The read sees some past state. Any replica may answer.
    Stale,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// After a majority of the replicas has it on disk.
    Sync,
    /// Once the shard's leader has it in memory. If the leader crashes, the last of these writes may be lost. They may
    /// also be lost without a crash, because a leader that is cut off from the other replicas accepts writes until it
    /// notices. [`Client::wait_durable`](crate::Client::wait_durable) says whether a write is durable. Only for
    /// unconditional writes that don't ask for the previous entry.
    Async,
}

/// The state of a key before a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The write did not ask for it.
    NotAsked,
    /// The key was absent.
    Absent,
    /// The key held this entry.
    Entry(Entry),
    /// The write asked for it, but the shard no longer remembers it: the write was sent again much later.
    Unavailable,
}

/// The result of an acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The revision of the write; 0 if it changed nothing (the delete of an absent key); `None` for an async write,
    /// whose entry is not committed yet.
    pub revision: Option<Revision>,
    /// The key's state before the write, if the write asked for it.
    pub previous: Previous,
    /// Identifies the write for [`Client::wait_durable`](crate::Client::wait_durable). It can only be `None` for a sync
    /// write, which is durable already.
    pub token: Option<Token>,
    /// The durability that the acknowledgement guarantees.
    pub durability: Durability,
}

/// The fate of an async write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// A majority of the replicas has it on disk.
    Durable,
    /// The write is lost, and no read has returned it.
    Lost,
    /// The write is too old: the cluster can no longer tell.
    Unknown,
}

/// A user's token. `Debug` does not show it.
#[derive(Clone)]
pub struct Secret(pub(crate) String);

impl Secret {
    /// The token itself.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
