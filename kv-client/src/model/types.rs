//! Argument and result types of the client API.

use std::{fmt, time::Duration};

use bytes::Bytes;
use kv_core::scan::Found;
use kv_proto::limits;

pub use kv_core::types::{NodeId, Revision, ShardId, Token};

/// The default deadline for calls that don't set their own.
pub const DEADLINE_DEFAULT: Duration = limits::DEADLINE_DEFAULT;

/// Maximum timeout of a call. Longer deadlines are capped at this value.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_hours(24);

/// A key's value and revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The value stored under the key.
    pub value: Bytes,
    /// The revision of the key's last write. Revisions increase with every change in the key's shard.
    pub revision: Revision,
}

impl Entry {
    pub(crate) fn of(entry: kv_core::types::Entry) -> Self {
        Self { value: entry.value.as_bytes().clone(), revision: entry.revision }
    }
}

/// A key together with its value, revision and TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyEntry {
    /// The key that this entry is stored under.
    pub key: Bytes,
    /// The key's value, or empty if only keys were requested.
    pub value: Bytes,
    /// The revision at which this value was written.
    pub revision: Revision,
    /// The key's remaining time to live, or zero if it is about to be deleted. `None` if the key never expires, and
    /// always `None` in watch events.
    pub ttl: Option<Duration>,
}

impl From<Found> for KeyEntry {
    fn from(Found { key, entry, ttl_millis }: Found) -> Self {
        let key = key.as_bytes().clone();
        let value = entry.value.as_bytes().clone();
        Self { key, value, revision: entry.revision, ttl: ttl_millis.map(Duration::from_millis) }
    }
}

/// The result of a read, including how stale it may be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    /// The key's entry, or `None` if the key is absent.
    pub entry: Option<Entry>,
    /// The shard revision at which the key was read.
    pub revision: Revision,
    /// An upper bound on the result's staleness at the time the node responded. It is zero for a linearizable read, and
    /// `None` for a stale read whose age the node could not determine. For a near-cache hit, it is the age at the time
    /// of the hit.
    pub age: Option<Duration>,
}

/// The consistency level of a read, which determines how stale its result may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The read observes every write that was acknowledged before the read started.
    #[default]
    Linearizable,
    /// Bounded staleness: the read observes every write that was acknowledged more than this duration ago. Any replica
    /// may serve it.
    Bounded(Duration),
    /// The read observes some past state, with no bound on its staleness. Any replica may serve it.
    Stale,
}

/// How durable a write must be before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The write is acknowledged once a quorum of replicas has it on disk.
    Sync,
    /// The write is acknowledged once the shard's leader has it in memory.
    ///
    /// If the leader crashes, the most recent async writes may be lost. They can also be lost without a crash, because
    /// a leader that is partitioned from the other replicas keeps accepting writes until it detects the partition. Use
    /// [`Client::wait_durable`](crate::Client::wait_durable) to find out whether a write became durable.
    ///
    /// Only available for unconditional writes that don't request the previous entry.
    Async,
}

/// The state of a key before a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// The write did not request the previous entry.
    NotAsked,
    /// The key did not exist before the write.
    Absent,
    /// The key held this entry before the write.
    Entry(Entry),
    /// The write requested the previous entry, but by the time it was retried, the shard no longer had that entry
    /// cached.
    Unavailable,
}

/// The result of an acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The revision of the write, or 0 if it changed nothing (a delete of an absent key). `None` for an async write,
    /// whose Raft entry is not committed yet.
    pub revision: Option<Revision>,
    /// The key's state before the write, if the write requested it.
    pub previous: Previous,
    /// Identifies the write for [`Client::wait_durable`](crate::Client::wait_durable). Always present for an async
    /// write. May be `None` for a sync write, which is already durable.
    pub token: Option<Token>,
    /// The durability that the acknowledgement guarantees.
    pub durability: Durability,
}

/// Whether an async write became durable or was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The write is on disk on a quorum of replicas.
    Durable,
    /// The write was lost, and no read ever returned it.
    Lost,
    /// The async write is so old that the cluster can no longer determine whether it was committed.
    Unknown,
}

/// A user's authentication token. It is redacted in `Debug` output.
#[derive(Clone)]
pub struct Secret(pub(crate) String);

impl Secret {
    /// Returns the token in plain text.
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
