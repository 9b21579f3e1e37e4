//! The place of a subscriber in one partition.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::records::Head;
use crate::model::types::Entry;

/// A place between two offsets. After a restore they are given again, so it also knows the message before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The next offset.
    pub next: u64,
    /// A hash of the revision and the value at the offset before; 0 if that was not read.
    pub last_hash: u64,
}

impl Cursor {
    /// The place behind a message.
    #[must_use]
    pub fn behind(offset: u64, message: &Entry) -> Self {
        Self { next: offset + 1, last_hash: xxh3_64_with_seed(message.value.as_bytes(), message.revision.0).max(1) }
    }

    /// The offset of the message that it knows.
    #[must_use]
    pub fn last(self) -> Option<u64> {
        self.next.checked_sub(1).filter(|_| self.last_hash != 0)
    }

    /// Whether it may be of this history, which has `message` at [`Self::last`]. One that is gone proves nothing.
    #[must_use]
    pub fn fits(self, head: &Head, message: Option<&Entry>) -> bool {
        self.next <= head.next
            && self.last().zip(message).is_none_or(|(offset, message)| Self::behind(offset, message) == self)
    }
}
