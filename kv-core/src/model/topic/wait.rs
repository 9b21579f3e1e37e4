//! Long polling for topic messages, used by consumers and subscribers. A wait does not modify any state. Its response
//! is either a hint that messages may be available, or a subscriber's next messages.
//!
//! Claims themselves don't block, for two reasons. A blocked claim would keep one of its session's sequence numbers
//! open, which would stall all of the client's writes to that shard after 1,024 more. And a claim left behind by a
//! consumer that has exited would hide a message from the other consumers.

use super::keys::{Name, Partition};

/// Maximum duration of a long poll, in milliseconds. Longer timeouts are clamped to this value.
pub const WAIT_MILLIS_MAX: u64 = 30_000;

/// A long-poll request that waits for messages in one topic partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The topic partition to poll.
    pub partition: Partition,
    /// The expected topic id, or 0 to accept any id.
    pub topic_id: u64,
    /// The messages to wait for.
    pub awaited: Awaited,
    /// Number of messages that the consumer intends to claim. When the consumer is woken, this many messages are
    /// reserved for it, so they don't wake other waiting consumers.
    pub count: u32,
    /// The timeout in milliseconds, after which the wait completes without messages.
    pub millis: u64,
    /// The hash of the last message that the subscriber read, taken from its [`Cursor`](super::Cursor). If set, the
    /// response may include the next messages. If `None`, the response only signals that messages may be available.
    pub last_hash: Option<u64>,
}

/// The messages that a long poll is waiting for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// Any message that the given consumer group can claim.
    Claimable(Name),
    /// The message at the given offset.
    Offset(u64),
}
