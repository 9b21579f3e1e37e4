//! The state of a topic, read from its heads and groups.

use std::{collections::BTreeSet, time::SystemTime};

use futures_util::future::try_join_all;
use kv_core::{
    refusal::Refusal,
    topic::{self, Extra, Head, Name, Partition},
};

use super::{Message, Topic, TopicOptions};
use crate::model::error::Result;

/// The state of a topic. Its numbers are read one after the other, and not at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicStatus {
    /// Its name.
    pub name: String,
    /// Its options, with all its groups.
    pub options: TopicOptions,
    /// Its partitions, by their numbers.
    pub partitions: Vec<PartitionStatus>,
}

/// The state of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The offset of the oldest stored message; `next` if there is none.
    pub first: u64,
    /// The offset of the next message.
    pub next: u64,
    /// The number of stored messages.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The number of messages that age or a limit has dropped.
    pub dropped: u64,
    /// The number of delayed messages that are not due yet. They count for the limits, but not in `messages`.
    pub delayed: u64,
    /// Their bytes.
    pub delayed_bytes: u64,
    /// When the oldest stored message was published.
    pub oldest: Option<SystemTime>,
    /// Its groups.
    pub groups: Vec<GroupStatus>,
}

/// The stored messages that a group has not settled.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// Its name.
    pub name: String,
    /// Those that were never delivered.
    pub waiting: u64,
    /// Those that a consumer has, or that wait for another attempt.
    pub pending: u64,
    /// Those that have used up their attempts.
    pub dead: u64,
}

impl TopicStatus {
    /// The number of stored messages.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.partitions.iter().fold(0, |sum, partition| sum.saturating_add(partition.messages))
    }

    /// The number of delayed messages that are not due yet.
    #[must_use]
    pub fn delayed(&self) -> u64 {
        self.partitions.iter().fold(0, |sum, partition| sum.saturating_add(partition.delayed))
    }

    /// Each group, over all partitions.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupStatus> {
        let total = |name: &String| {
            let parts =
                self.partitions.iter().flat_map(|partition| &partition.groups).filter(|part| part.name == *name);
            parts.fold(GroupStatus { name: name.clone(), ..GroupStatus::default() }, |sum, part| GroupStatus {
                waiting: sum.waiting.saturating_add(part.waiting),
                pending: sum.pending.saturating_add(part.pending),
                dead: sum.dead + part.dead,
                ..sum
            })
        };
        self.options.groups.iter().map(total).collect()
    }
}

impl Topic {
    /// Reads its options, its depth, and the progress of its groups.
    ///
    /// # Errors
    /// `NotFound` without the topic.
    pub async fn describe(&self) -> Result<TopicStatus> {
        let layout = self.read_layout(None).await?;
        let heads = try_join_all(layout.partitions.iter().map(|partition| self.head(partition, layout.id))).await?;
        let extras = try_join_all(layout.partitions.iter().map(|partition| self.extra(partition, layout.id))).await?;

        let groups: BTreeSet<_> = heads.iter().flat_map(|head| &head.groups).map(Name::to_string).collect();
        let options = TopicOptions::of(heads.len() as u32, heads[0].limits, &extras[0], groups.into_iter().collect());
        let statuses = (0..heads.len()).map(|at| self.status_of(&layout.partitions[at], &heads[at], &extras[at]));
        Ok(TopicStatus { name: self.name().to_owned(), options, partitions: try_join_all(statuses).await? })
    }

    async fn status_of(&self, partition: &Partition, head: &Head, extra: &Extra) -> Result<PartitionStatus> {
        let first = head.stored.first().unwrap_or(head.next);
        let oldest = self.read(&partition.message(first), None).await?;
        Ok(PartitionStatus {
            first,
            next: head.next,
            messages: head.stored.count() + extra.parked.count,
            bytes: head.bytes + extra.parked.bytes,
            dropped: head.dropped,
            delayed: extra.delayed.count,
            delayed_bytes: extra.delayed.bytes,
            oldest: oldest.and_then(|entry| Message::of(partition, first, &entry).time),
            groups: self.groups_of(partition, head, extra).await?,
        })
    }

    pub(super) async fn groups_of(
        &self,
        partition: &Partition,
        head: &Head,
        extra: &Extra,
    ) -> Result<Vec<GroupStatus>> {
        let groups = try_join_all(head.groups.iter().map(|name| self.read_group(partition, name))).await?;
        let status = |(name, group): (&Name, topic::Group)| {
            let in_record = group.pending.iter().filter(|pending| head.stored.contains(pending.offset)).count() as u64;
            GroupStatus {
                name: name.to_string(),
                waiting: head.stored.count_from(group.next),
                pending: in_record + extra.group(name).map_or(0, |extra| extra.retries),
                dead: group.dead.from(0).filter(|offset| head.stored.contains(*offset)).count() as u64,
            }
        };
        Ok(head.groups.iter().zip(groups).map(status).collect())
    }

    pub(super) async fn read_group(&self, partition: &Partition, name: &Name) -> Result<topic::Group> {
        let group = self.read(&partition.group(name), None).await?.map(topic::Group::decode).transpose();
        Ok(group.map_err(|_| self.refused(Refusal::Damaged))?.unwrap_or_default())
    }
}
