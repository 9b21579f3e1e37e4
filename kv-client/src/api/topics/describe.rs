//! The state of a topic, read from its heads and groups.

use std::{collections::BTreeSet, time::SystemTime};

use futures_util::future::try_join_all;
use kv_core::{
    refusal::Refusal,
    topic::{self, Head, Name, Partition},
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

    /// Each group, over all partitions.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupStatus> {
        let total = |name: &String| {
            let parts =
                self.partitions.iter().flat_map(|partition| &partition.groups).filter(|part| part.name == *name);
            parts.fold(GroupStatus { name: name.clone(), ..GroupStatus::default() }, |sum, part| GroupStatus {
                waiting: sum.waiting.saturating_add(part.waiting),
                pending: sum.pending + part.pending,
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
        let groups: BTreeSet<_> = heads.iter().flat_map(|head| &head.groups).map(Name::to_string).collect();
        let options = TopicOptions::of(heads.len() as u32, heads[0].limits, groups.into_iter().collect());
        let statuses = layout.partitions.iter().zip(&heads).map(|(partition, head)| self.status_of(partition, head));
        Ok(TopicStatus { name: self.name().to_owned(), options, partitions: try_join_all(statuses).await? })
    }

    async fn status_of(&self, partition: &Partition, head: &Head) -> Result<PartitionStatus> {
        let first = head.stored.first().unwrap_or(head.next);
        let oldest = self
            .read(&partition.message(first), None)
            .await?
            .and_then(|entry| Message::of(partition, first, &entry).time);
        let (&Head { next, bytes, dropped, .. }, groups) = (head, self.groups_of(partition, head).await?);
        Ok(PartitionStatus { first, next, messages: head.stored.count(), bytes, dropped, oldest, groups })
    }

    pub(super) async fn groups_of(&self, partition: &Partition, head: &Head) -> Result<Vec<GroupStatus>> {
        let groups = try_join_all(head.groups.iter().map(|name| self.read_group(partition, name))).await?;
        let status = |(name, group): (&Name, topic::Group)| GroupStatus {
            name: name.to_string(),
            waiting: head.stored.count_from(group.next),
            pending: group.pending.iter().filter(|pending| head.stored.contains(pending.offset)).count() as u64,
            dead: group.dead.from(0).filter(|offset| head.stored.contains(*offset)).count() as u64,
        };
        Ok(head.groups.iter().zip(groups).map(status).collect())
    }

    pub(super) async fn read_group(&self, partition: &Partition, name: &Name) -> Result<topic::Group> {
        let group = self.read(&partition.group(name), None).await?.map(topic::Group::decode).transpose();
        Ok(group.map_err(|_| self.refused(Refusal::Damaged))?.unwrap_or_default())
    }
}
