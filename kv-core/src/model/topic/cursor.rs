//! A subscriber's read position in a topic partition.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::records::Head;
use crate::model::types::Entry;

/// A subscriber's read position between two offsets of a partition. Offsets can be reused after a restore or a
/// recovery, so the cursor also stores a hash of the preceding message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The offset of the next message to read.
    pub next: u64,
    /// A hash of the revision and value of the message just before the cursor, or 0 if that message was already deleted.
    pub last_hash: u64,
}

impl Cursor {
    /// Creates a cursor positioned just after `message`, which is stored at `offset`.
    #[must_use]
    pub fn behind(offset: u64, message: &Entry) -> Self {
        Self { next: offset + 1, last_hash: xxh3_64_with_seed(message.value.as_bytes(), message.revision.0).max(1) }
    }

    /// Returns the offset of the message just before the cursor, or `None` at the start of the partition.
    #[must_use]
    pub fn last(self) -> Option<u64> {
        self.next.checked_sub(1)
    }

    /// Returns whether the cursor is still valid for the partition. Pass the message now stored at the offset
    /// [`Self::last`] as `message`.
    ///
    /// The cursor must not be past the partition's end, and `message`, if there is one, must match the cursor's hash.
    /// No message matches a hash of 0: a deleted message never comes back, so its offset must have been reused.
    #[must_use]
    pub fn fits(self, head: &Head, message: Option<&Entry>) -> bool {
        self.next <= head.next
            && self.last().zip(message).is_none_or(|(offset, message)| Self::behind(offset, message) == self)
    }
}
