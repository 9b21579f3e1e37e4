//! Topics: ordered sequences of messages. They are stored in ordinary keys, so shard splits, replica moves, permissions
//! and backups need no special handling for them.
//!
//! The key `topics/T/settings` holds the topic's random id and its partition count, and is only read by clients. All
//! keys of partition P start with `topics/T/{T/P}`, so the hash tag keeps them in one shard:
//!
//! | key | value | level |
//! |---|---|---|
//! | `head` | the [`Head`]: the partition's limits, consumer groups and stored offsets | 3 |
//! | `m/OFFSET` | a message, which is opaque to the core | 3 |
//! | `g/GROUP` | a [`Group`]: a consumer group's next offset and unsettled deliveries | 3 |
//! | `extra` | the [`Extra`]: more options, and counts of what waits outside the head and the groups | 4 |
//! | `t/NUMBER-BYTES` | a [`Timer`], whose key expires when its message or retry is due | 4 |
//! | `q/ID/POSITION` | a [`Retry`] that is due, in its group's return queue | 4 |
//! | `p/OFFSET` | the [`Pin`] that keeps a message stored for waiting retries | 4 |
//! | `i/ID` | the result of the first publish with a deduplication id, until the window expires | 4 |
//! | `f/GROUP` | the [`DeadLetterReasons`] of a group's dead-lettered messages | 4 |
//! | `clock` | empty; its deadline makes the replicas preserve the shard's time | 4 |
//! | `s/NUMBER` | a [`Page`] of stored offsets that don't fit in the head | 5 |
//! | `index` | the [`Index`] of the pages | 5 |
//!
//! Level 3 clients read heads, groups and messages directly, so the formats of those records must not change.
//!
//! A [`TopicCommand`] is submitted as part of a transaction. The `topics` module defines how each command changes these
//! keys.

mod command;
mod cursor;
mod encoding;
mod extra;
mod index;
mod keys;
mod offsets;
mod records;
mod small_records;
mod wait;

pub use self::{
    command::{
        Claimed, DELAYED_BYTES_MAX, Failure, ID_BYTES_MAX, OFFSETS_MAX, Publication, Publishing, REASON_BYTES_MAX,
        Settlement, TopicAction, TopicCommand, TopicResult, Verdict,
    },
    cursor::Cursor,
    extra::{Extra, GroupExtra, MessageTotals, ReturnQueue, Tuning},
    index::{Index, Page},
    keys::{KeyKind, Name, PARTITIONS_MAX, Partition, Slot, TOPICS},
    offsets::Offsets,
    records::{DEAD_MAX, GROUPS_MAX, Group, Head, Limits, PENDING_MAX, PendingDelivery},
    small_records::{DeadLetterReasons, Pin, Retry, Timer},
    wait::{Awaited, WAIT_MILLIS_MAX, Wait},
};
pub(crate) use self::{index::PAGES_MAX, offsets::NUMBER_MAX, small_records::Record};
