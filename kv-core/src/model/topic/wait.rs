//! The wait of a consumer or a subscriber for messages. It changes nothing. Its answer is a hint to look, or a
//! subscriber's next messages.
//!
//! A claim does not wait by itself. It would keep a sequence of its session open, which stops all writes of its client
//! to that shard after 1,024 more. And the claim of a consumer that has ended would hide a message from the others.

use super::keys::{Name, Partition};

/// The longest wait. A longer one is shortened to this.
pub const WAIT_MILLIS_MAX: u64 = 30_000;

/// A wait for messages in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The partition.
    pub partition: Partition,
    /// The id that the topic must have; 0 for any.
    pub topic_id: u64,
    /// The messages.
    pub awaited: Awaited,
    /// The number of messages that a consumer will claim. So many are kept from waking others.
    pub count: u32,
    /// It ends without messages after this time.
    pub millis: u64,
    /// If a subscriber takes messages in the answer: the hash of its [`Cursor`](super::Cursor).
    pub last_hash: Option<u64>,
}

/// The messages that end a wait.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// Any that this group can claim.
    Claimable(Name),
    /// The one with this offset.
    Offset(u64),
}
