//! Record keys. The first byte of a key identifies the record's key *space*.
//!
//! This table lists every kind of stored record:
//!
//! | first byte | rest of the key | value | lifetime |
//! |---|---|---|---|
//! | `d` | deadline (8 bytes, big-endian), user key | empty | until the key expires or its deadline changes |
//! | `k` | user key | from level 7 on, if the change's place is above its revision, two zero bytes and the difference (varint); if the key expires, a zero byte and the deadline (varint); then the revision (varint) and the user value (the rest) | until deleted |
//! | `l` | user key | a cross-shard transaction's lock: see [`locks`](crate::state::transactions::locks) | until the lock is released |
//! | `m` | node id (8 bytes, big-endian) | node description | permanent; meta shard only |
//! | `m` | kind (1 byte), id (8 bytes, big-endian) | see [`meta`](crate::state::meta) | meta shard only, from level 2 on |
//! | `p` | primary shard's position, lock's position, lock's revision (8 bytes each, big-endian) | empty | until a `Forget` step removes it |
//! | `r` | lock's revision (8 bytes, big-endian), user key | a read lock that was granted while the key had an `l` record, from level 6 on; or a member of a counter group, from level 7 on | until the lock is released |
//! | `s` | session id (8 bytes, big-endian) | the session and its cached outcomes | until evicted |
//! | `t` | split child's id, session id (8 bytes each, big-endian) | the session as of the split | until the child serves independently |
//! | `x` | user key | the key's last delete, from level 7 on: see [`deletions`](super::deletions) | until a compaction after it is forgotten |

use smallvec::SmallVec;

/// First byte of the record keys in the expiry index, which sorts user keys by deadline.
pub const SPACE_DEADLINES: u8 = b'd';
/// First byte of the record keys that store user keys and their values.
pub const SPACE_ENTRIES: u8 = b'k';
/// First byte of the record keys that store transaction locks, at most one for each user key.
pub const SPACE_LOCKS: u8 = b'l';
/// First byte of the record keys that store the read locks of a key's additional readers, and the members of its
/// counter group.
pub const SPACE_ADDITIONAL_LOCKS: u8 = b'r';
/// First byte of the record keys that store the commit list. A transaction's primary shard uses this list to record
/// which of the transaction's locks in other shards are committed.
pub const SPACE_COMMIT_LIST: u8 = b'p';
/// First byte of the record keys that store node descriptions.
pub const SPACE_NODES: u8 = b'm';
/// First byte of the record keys that store sessions.
pub const SPACE_SESSIONS: u8 = b's';
/// First byte of the record keys under which a splitting shard stores session copies for its child shard.
///
/// The child renames these copies to ordinary session keys. This byte sorts after `SPACE_SESSIONS`, so the child's
/// records are still in order after the renaming.
pub const SPACE_CHILD_SESSIONS: u8 = b't';
/// First byte of the record keys of deletion rows, from which watches catch up on deletes.
pub const SPACE_DELETIONS: u8 = b'x';

/// Returns whether the record with this key is a deletion row. Such rows count towards neither the digest nor the size
/// of a state.
#[inline]
#[must_use]
pub fn is_deletion_row(key: &[u8]) -> bool {
    key.first() == Some(&SPACE_DELETIONS)
}

/// Returns whether the record with this key is always kept in memory: a lock, a commit list entry or cluster metadata.
/// Sessions are also kept in memory, but are handled separately.
#[must_use]
pub fn is_resident(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(SPACE_LOCKS | SPACE_NODES | SPACE_COMMIT_LIST | SPACE_ADDITIONAL_LOCKS)))
}

/// Returns the number of bytes that a record adds to its shard's data size. Only user entries count; other records
/// return 0.
#[must_use]
pub fn data_bytes(key: &[u8], value_bytes: usize) -> u64 {
    if key.first() == Some(&SPACE_ENTRIES) { (key.len() + value_bytes) as u64 } else { 0 }
}

/// The storage key of a record. Keys of up to 24 bytes (a user key of up to 23 bytes) are stored inline, without a heap
/// allocation.
pub type RecordKey = SmallVec<u8, 24>;
