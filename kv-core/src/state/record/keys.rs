//! The keys of records. The first byte names the *space* of a record.
//!
//! These are all keys that are stored:
//!
//! | first byte | key | value | lifetime |
//! |---|---|---|---|
//! | `d` | a deadline (8 bytes, big-endian), the user's key | nothing | until it is due, or the key has another |
//! | `k` | the user's key | with a deadline a byte 0 and the deadline (varint); revision (varint), value (the rest) | until deleted |
//! | `l` | the user's key | the lock of a transaction over shards: see [`locks`](crate::state::transactions::locks) | until it is finished |
//! | `m` | node id (8 bytes, big-endian) | node description | permanent; meta shard only |
//! | `m` | a kind (1 byte), an id (8 bytes, big-endian) | see [`meta`](crate::state::meta) | meta shard only, from level 2 on |
//! | `p` | the positions of a primary shard and of a lock, the lock's revision (8 bytes each, big-endian) | nothing | until a `Forget` |
//! | `s` | session id (8 bytes, big-endian) | the session with its outcomes | until evicted |
//! | `t` | id of a split child, session id (8 bytes each, big-endian) | the session as it was at the split | until that shard goes on by itself |

use smallvec::SmallVec;

/// First byte of the record keys that order users' keys by their deadlines.
pub const SPACE_DEADLINES: u8 = b'd';
/// First byte of the record keys of users' entries.
pub const SPACE_ENTRIES: u8 = b'k';
/// First byte of the record keys of locks.
pub const SPACE_LOCKS: u8 = b'l';
/// First byte of the record keys that list committed locks in their primary shard.
pub const SPACE_COMMIT_LIST: u8 = b'p';
/// First byte of the record keys of node descriptions.
pub const SPACE_NODES: u8 = b'm';
/// First byte of the record keys of sessions.
pub const SPACE_SESSIONS: u8 = b's';
/// First byte of the record keys of sessions that are kept for a split child. It is above that of sessions, so
/// that the new shard has its records in their order.
pub const SPACE_CHILD_SESSIONS: u8 = b't';

/// Whether a state keeps a record in memory, other than as a session.
#[must_use]
pub fn is_resident(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(SPACE_LOCKS | SPACE_NODES | SPACE_COMMIT_LIST)))
}

/// The bytes that a record adds to the size of its shard. Only the entries of users count.
#[must_use]
pub fn data_bytes(key: &[u8], value_bytes: usize) -> u64 {
    if key.first() == Some(&SPACE_ENTRIES) { (key.len() + value_bytes) as u64 } else { 0 }
}

/// The key of a record. Up to 24 bytes, which is a user's key of up to 23, it needs no allocation.
pub type RecordKey = SmallVec<[u8; 24]>;
