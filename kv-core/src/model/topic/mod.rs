//! Topics: ordered messages in ordinary keys, so that splits, moves, rights and backups need not know of them.
//!
//! | key | value |
//! |---|---|
//! | `topics/T/settings` | the topic's random id, and its number of partitions. Only clients read it |
//! | `topics/T/{T/P}head` | the [`Head`] of partition P: its limits, its groups, and the offsets that it stores |
//! | `topics/T/{T/P}m/OFFSET` | a message. The core does not look into it |
//! | `topics/T/{T/P}g/GROUP` | a [`Group`]: its next offset, and its deliveries that are not settled |
//!
//! The hash tag keeps a partition in one shard. A [`TopicCommand`] travels as a part of a transaction, and computes all
//! keys that it touches from head and groups, without a scan. [`TopicCommand::plan`] has the rules.

mod command;
mod cursor;
mod keys;
mod offsets;
mod records;
mod rules;
#[cfg(test)]
mod tests;
mod wait;

pub use self::{
    command::{Claimed, OFFSETS_MAX, Settlement, TopicAction, TopicCommand, TopicResult, Verdict},
    cursor::Cursor,
    keys::{Name, PARTITIONS_MAX, Partition, TOPICS},
    offsets::Offsets,
    records::{DEAD_MAX, GROUPS_MAX, Group, Head, Limits, PENDING_MAX, Pending},
    rules::{Lookup, Moment, Plan, PlannedWrite, after_expiry, foresee},
    wait::{Awaited, Outlook, WAIT_MILLIS_MAX, Wait},
};
