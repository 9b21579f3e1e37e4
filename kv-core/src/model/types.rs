//! Ids, indexes, keys and values. Each kind of number has a type of its own, so that two `u64` can't be mixed up.
//!
//! Every [`Key`] and [`Value`] is within its bounds, which are checked when it is made.

use std::{fmt, num::NonZeroU64};

use bytes::Bytes;

/// Longest key, in bytes. A longer one is refused as invalid.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Longest value, in bytes. A longer one is refused as invalid.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// By how much numbers rise that a cluster gives, when it is recovered from the loss of a majority. The lost nodes may
/// have given some that nobody knows any more: epochs of rows and ids of replicas. [`crate::model::leap`] has revisions
/// and map versions.
pub const RECOVERY_BUMP: u64 = 1 << 32;

/// The random name of a stretch of a shard's history, which tells it from others that began with copies of the same
/// disks. It has 40 bits, and is never 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Generation(pub u64);

impl Generation {
    /// A generation from a random number.
    #[must_use]
    pub fn draw(random: u64) -> Self {
        Self((random >> 24).max(1))
    }

    /// The generation that a number stands for; 0 stands for none.
    #[must_use]
    pub fn of(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    /// The number that stands for a generation, or for none.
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
            /// The next number.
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

number!(/** The id of a node: one server process with one data directory. Starts at 1; 0 stands for none. */ NodeId);
number!(/** The id of a shard: one arc of the ring, one Raft group. 0 is the meta shard, which has no arc. */ ShardId);
number!(/** The id of a replica, also its raft id. Starts at 1, and is never reused; 0 stands for none. */ ReplicaId);
number!(/** A Raft term. Every shard starts in term 1. */ Term);
number!(/** An index in a shard's log. Every shard starts as if it had a snapshot at index 1. */ LogIndex);
number!(
    /// A version of a shard's state. Each change of a key gets a higher one. 0 stands for an absent key.
    #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
    Revision
);
number!(/** The version of a shard's row in the map. Grows when its arc or replicas change. Starts at 1. */ Epoch);
number!(/** The id of a client's session with one shard, which assigns it. Never reused. Starts at 1. */ SessionId);
number!(/** The number of a write within its session. Starts at 1. */ Sequence);
number!(/** A position on the 64-bit ring. */ Position);
number!(/** The number of a log batch, which is one block on disk. Starts at 1 at each start of a node. */ BatchNumber);
number!(/** The number of a request. Assigned by the shell, and repeated in the reply. */ RequestId);
number!(/** The version of a shard map: the meta shard's revision when the map was made. */ MapVersion);
number!(/** Ticks of Raft's logical clock. One tick is 50 ms by default. */ Ticks);
number!(/** A moment on a shard's own clock, which its log carries, in microseconds. 0 until a key gets a deadline. */ LogTime);
number!(/** The id of a user: a random number other than 0. */ UserId);

impl UserId {
    /// Every caller, while authentication is off.
    pub const NOBODY: Self = Self(0);
    /// The owner of the sessions that nodes open for themselves, so that no caller can use them.
    pub const NODE: Self = Self(u64::MAX);
}

impl RequestId {
    /// The shell's numbers are below this one. The node numbers its own requests to its replicas from here on.
    pub const FIRST_OF_NODE: Self = Self(1 << 63);

    /// The node's own request with this count.
    #[must_use]
    pub const fn of_node(count: u64) -> Self {
        Self(Self::FIRST_OF_NODE.0 | count)
    }

    /// Whether it is one of the node's own.
    #[must_use]
    pub const fn is_of_node(self) -> bool {
        self.0 >= Self::FIRST_OF_NODE.0
    }
}

/// Monotonic time of one node in microseconds, from a clock that continues while the machine is suspended. Times of
/// different nodes can't be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Microseconds from `earlier` to `self`; 0 if `earlier` is not earlier.
    #[must_use]
    pub const fn micros_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The time `micros` microseconds before this one.
    #[must_use]
    pub const fn minus_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_sub(micros))
    }

    /// The time `micros` microseconds after this one.
    #[must_use]
    pub const fn plus_micros(self, micros: u64) -> Self {
        Self(self.0.saturating_add(micros))
    }
}

/// The meta shard, which replicates the description of the cluster.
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

wide!(/** The id of a cluster: the hash of its founding record. */ ClusterId);
wide!(/** The id of a data directory: 128 random bits, drawn at first use. A wiped disk gets another. */ Incarnation);
wide!(/** A digest of a shard's whole state: the sum modulo 2^128 of the hashes of live records and header. */ Digest);

/// A key: 1 byte to 4 KiB.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub(super) Bytes);

impl Key {
    /// The key's bytes.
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

/// A value of up to 1 MiB. It may be empty, which is not the same as a deleted key.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Value(pub(super) Bytes);

impl Value {
    /// The value's bytes.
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

/// The entry of a key: a value, with the revision at which it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The revision of the write.
    pub revision: Revision,
    /// The value.
    pub value: Value,
}

/// The time to live of a key: 1 millisecond to 100 years.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ttl(pub(super) NonZeroU64);

impl Ttl {
    /// The longest time to live, in milliseconds.
    pub const MILLIS_MAX: u64 = 36_525 * 24 * 3_600 * 1_000;

    /// Its milliseconds.
    #[must_use]
    pub const fn millis(self) -> u64 {
        self.0.get()
    }
}

/// The position of a write in its shard's log. It identifies the write when its client later asks whether it became
/// durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token {
    /// The shard.
    pub shard: ShardId,
    /// The term in which the write was proposed.
    pub term: Term,
    /// The index at which it was proposed.
    pub index: LogIndex,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Durability {
    /// After a majority has synced the write and the leader has applied it.
    #[default]
    Sync,
    /// Once the leader has it in memory. If that leader crashes or loses its leadership, the last of these writes may
    /// be lost, within a bound.
    Async,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::error::ErrorKind;

    #[test]
    fn keys_and_values_are_checked_where_they_are_made() {
        assert_eq!(Key::new("").unwrap_err().kind(), ErrorKind::Invalid);
        assert!(Key::new(vec![0; KEY_BYTES_MAX]).is_ok());
        assert_eq!(Key::new(vec![0; KEY_BYTES_MAX + 1]).unwrap_err().kind(), ErrorKind::Invalid);
        assert!(Value::new("").is_ok());
        assert!(Value::new(vec![0; VALUE_BYTES_MAX]).is_ok());
        assert_eq!(Value::new(vec![0; VALUE_BYTES_MAX + 1]).unwrap_err().kind(), ErrorKind::Invalid);
    }
}
