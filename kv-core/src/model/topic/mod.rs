//! Topics: ordered messages in ordinary keys, so that splits, moves, rights and backups need not know of them.
//!
//! `topics/T/settings` has the topic's random id and its number of partitions. Only clients read it. All keys of the
//! partition P begin with `topics/T/{T/P}`, whose hash tag keeps them in one shard:
//!
//! | key | value | level |
//! |---|---|---|
//! | `head` | the [`Head`]: the partition's limits, its groups, and the offsets that it stores | 3 |
//! | `m/OFFSET` | a message. The core does not look into it | 3 |
//! | `g/GROUP` | a [`Group`]: its next offset, and its deliveries that are not settled | 3 |
//! | `extra` | the [`Extra`]: further options, and the counts of all that waits outside head and groups | 4 |
//! | `t/NUMBER-BYTES` | a [`Timer`], whose key expires when its message or its retry is due | 4 |
//! | `q/ID/POSITION` | a [`Retry`] that is due, in the return queue of its group | 4 |
//! | `p/OFFSET` | the [`Pin`] by which retries keep a message | 4 |
//! | `i/ID` | the result of the first publish with a deduplication id, until its window ends | 4 |
//! | `f/GROUP` | the [`DeadLetterReasons`] for which messages are dead | 4 |
//! | `clock` | nothing. Its deadline makes the replicas preserve the shard's time | 4 |
//! | `s/NUMBER` | a [`Page`] of stored offsets for which the head has no room | 5 |
//! | `index` | the [`Index`] of those pages | 5 |
//!
//! Clients of level 3 read heads, groups and messages, so these keep their formats.
//!
//! A [`TopicCommand`] travels as a part of a transaction. The layer `topics` has the rules by which it changes these keys.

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
