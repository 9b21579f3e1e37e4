//! Basic types: ids, indexes, keys and values. Each kind of number has its own newtype, so that different `u64` values
//! can't be mixed up.
//!
//! Every [`Key`] and [`Value`] is within its size limits, which are checked on construction.

use std::{fmt, num::NonZeroU64};

use bytes::Bytes;

/// Maximum key size in bytes. Larger keys are rejected as invalid.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Maximum value size in bytes. Larger values are rejected as invalid.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// The amount added to shard epochs and replica ids when a cluster is recovered from quorum loss. This skips any values
/// that the lost nodes issued but the surviving nodes never saw. Revisions and shard map versions are bumped as
/// described in [`crate::model::leap`].
pub const RECOVERY_BUMP: u64 = 1 << 32;
/// The amount by which a cluster recovery bumps Raft terms. It is far more than the number of elections that the lost
/// nodes could have held.
#[cfg(feature = "node")]
pub(crate) const TERM_BUMP: u64 = 1 << 24;

/// A random, non-zero 40-bit id that identifies one period of a shard's history. A shard that is restored from an old
/// copy of its disks generates new ids, so its new history can be told apart from the history that was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

impl Generation {
    /// Derives a generation id from a random number.
    #[must_use]
    pub fn draw(random: u64) -> Self {
        Self((random >> 24).max(1))
    }

    /// Converts a raw number to a generation id, mapping 0 to `None`.
    #[must_use]
    pub fn of(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    /// Converts an optional generation id to a raw number, mapping `None` to 0.
    #[must_use]
    pub fn number(generation: Option<Self>) -> u64 {
        generation.map_or(0, |generation| generation.0)
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns this value plus one.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

number!(
    /// Identifies a node: a cluster member with its own data directory. Ids start at 1, and 0 means no node.
    NodeId
);
number!(
    /// Identifies a shard: a Raft group that owns one arc of the hash ring. Shard 0 is the meta shard, which has no
    /// arc.
    ShardId
);
number!(
    /// Identifies a replica, and serves as its Raft id. Ids start at 1 and are never reused, and 0 means no replica.
    ReplicaId
);
number!(
    /// A Raft term. Every shard starts in term 1.
    Term
);
number!(
    /// An index in a shard's Raft log. Every shard starts as if it had a snapshot at index 1.
    LogIndex
);
number!(
    /// A version of a shard's state. Every change to a key gets a higher revision. Revision 0 means that the key does
    /// not exist.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
    Revision
);
number!(
    /// The version of a shard's row in the shard map. It starts at 1, and increases when the shard's arc of the hash
    /// ring or its replicas change.
    Epoch
);
number!(
    /// Identifies a client's session with one shard. The shard assigns the ids, starting at 1, and never reuses them.
    SessionId
);
number!(
    /// The sequence number of a write within its client session. Starts at 1.
    Sequence
);
number!(
    /// A position on the 64-bit hash ring.
    Position
);
number!(
    /// The sequence number of a WAL batch, which is written as one block. Restarts at 1 whenever the node starts.
    BatchNumber
);
number!(
    /// Identifies a request. The server or simulator assigns the id, and the core returns it with the response.
    RequestId
);
number!(
    /// The version of a shard map: the meta shard's revision when the map was built.
    MapVersion
);
number!(
    /// A number of ticks of Raft's logical clock. One tick is 50 ms by default.
    Ticks
);
number!(
    /// A time in microseconds on a shard's own clock, which is replicated through the Raft log. The clock stays at 0
    /// until a key gets a TTL.
    LogTime
);
number!(
    /// Identifies a user. Ids are random, and never 0.
    UserId
);

impl UserId {
    /// The user id of all clients while authentication is disabled.
    pub const NOBODY: Self = Self(0);
    /// The reserved user id that owns the sessions that nodes open for internal use, so that no client can access them.
    pub const NODE: Self = Self(u64::MAX);
}

impl RequestId {
    /// The first id reserved for a node's internal requests to its own replicas. The shell (the IO layer around the
    /// core) only assigns ids below it.
    pub const FIRST_OF_NODE: Self = Self(1 << 63);

    /// Returns the request id for a request that a node sends to one of its own replicas. `count` is the request's
    /// sequence number.
    #[must_use]
    pub const fn of_node(count: u64) -> Self {
        Self(Self::FIRST_OF_NODE.0 | count)
    }

    /// Checks whether this id belongs to a node's internal request.
    #[must_use]
    pub const fn is_of_node(self) -> bool {
        self.0 >= Self::FIRST_OF_NODE.0
    }
}

/// A timestamp in microseconds from a node's monotonic clock, which keeps running while the machine is suspended.
/// Timestamps from different nodes can't be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Returns the microseconds elapsed from `earlier` to `self`, saturating at 0.
    #[must_use]
    pub const fn micros_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns this time minus `micros` microseconds, saturating at 0.
    #[must_use]
    pub const fn minus_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_sub(micros))
    }

    /// Returns this time plus `micros` microseconds, saturating on overflow.
    #[must_use]
    pub const fn plus_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

/// The id of the meta shard, which replicates the cluster's metadata.
pub const META_SHARD: ShardId = ShardId(0);

macro_rules! wide {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({:032x})", stringify!($name), self.0)
            }
        }
    };
}

wide!(
    /// Identifies a cluster. The id is the hash of the cluster's bootstrap record.
    ClusterId
);
wide!(
    /// Identifies a data directory with 128 random bits, generated on first use. A wiped disk gets a new incarnation.
    Incarnation
);
wide!(
    /// A digest of a shard's entire state: the sum of the hashes of the live records and the header, modulo 2^128.
    Digest
);

/// A key, between 1 byte and 4 KiB in size.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub(super) Bytes);

impl Key {
    /// Returns the key's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.0.escape_ascii())
    }
}

/// A value of up to 1 MiB. An empty value is allowed, and is distinct from a deleted key.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Value(pub(super) Bytes);

impl Value {
    /// Returns the value's bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.0[..self.0.len().min(32)];
        write!(f, "Value({} bytes: {})", self.0.len(), shown.escape_ascii())
    }
}

/// A key's value, together with the revision at which it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision at which the value was written.
    pub revision: Revision,
    /// The value stored under the key.
    pub value: Value,
}

/// The time to live of a key: 1 millisecond to 100 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ttl(pub(super) NonZeroU64);

impl Ttl {
    /// Maximum time to live, in milliseconds.
    pub const MILLIS_MAX: u64 = 36_525 * 24 * 3_600 * 1_000;

    /// Returns the time to live in milliseconds.
    #[must_use]
    pub const fn millis(self) -> u64 {
        self.0.get()
    }
}

/// The position of a write in its shard's Raft log. A client can use it later to check whether the write became
/// durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    /// The shard to which the write was proposed.
    pub shard: ShardId,
    /// The Raft term in which the write was proposed.
    pub term: Term,
    /// The Raft log index at which the write was proposed.
    pub index: LogIndex,
}

/// Determines how durable a write must be before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Durability {
    /// The write is acknowledged after a quorum has synced it to disk and the leader has applied it.
    #[default]
    Sync,
    /// The write is acknowledged as soon as the leader has it in memory. If that leader crashes or loses leadership,
    /// the most recent async writes may be lost, up to a bounded amount.
    Async,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::error::ErrorKind;

    #[test]
    fn keys_and_values_are_validated_on_construction() {
        assert_eq!(Key::new("").unwrap_err().kind(), ErrorKind::Invalid);
        assert!(Key::new(vec![0; KEY_BYTES_MAX]).is_ok());
        assert_eq!(Key::new(vec![0; KEY_BYTES_MAX + 1]).unwrap_err().kind(), ErrorKind::Invalid);
        assert!(Value::new("").is_ok());
        assert!(Value::new(vec![0; VALUE_BYTES_MAX]).is_ok());
        assert_eq!(Value::new(vec![0; VALUE_BYTES_MAX + 1]).unwrap_err().kind(), ErrorKind::Invalid);
    }
}
