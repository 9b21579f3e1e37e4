//! The state of a topic, read from its heads and groups.

use std::{collections::BTreeSet, time::SystemTime};

use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_core::{
    refusal::Refusal,
    topic::{self, Extra, Head, Index, Limits, Name, Offsets, Page, Partition},
};

use super::{CONCURRENT_HEADS_MAX, Message, Topic, TopicOptions};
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
        let reads: Vec<_> =
            layout.partitions.iter().map(|partition| self.read_partition(partition, layout.id)).collect();
        let read: Vec<_> = stream::iter(reads).buffered(CONCURRENT_HEADS_MAX).try_collect().await?;

        let groups: BTreeSet<_> =
            read.iter().flat_map(|(status, ..)| &status.groups).map(|group| group.name.clone()).collect();
        let (_, limits, extra) = &read[0];
        let options = TopicOptions::of(read.len() as u32, *limits, extra, groups.into_iter().collect());
        let partitions = read.into_iter().map(|(status, ..)| status).collect();
        Ok(TopicStatus { name: self.name().to_owned(), options, partitions })
    }

    /// The state of a partition, and the records with its options.
    async fn read_partition(&self, partition: &Partition, topic_id: u64) -> Result<(PartitionStatus, Limits, Extra)> {
        let head = self.head(partition, topic_id).await?;
        let extra = self.extra(partition, topic_id).await?;
        Ok((self.status_of(partition, &head, &extra).await?, head.limits, extra))
    }

    pub(super) async fn status_of(&self, partition: &Partition, head: &Head, extra: &Extra) -> Result<PartitionStatus> {
        let index = if extra.parked.count > 0 { self.read(&partition.index(), None).await? } else { None };
        let index = Index::of_topic(head.topic_id, index).map_err(|_| self.refusal_error(Refusal::Damaged))?;
        let groups: Vec<_> =
            head.groups.iter().map(|name| self.group_status(partition, name, head, extra, &index)).collect();

        let first_page = self.page(partition, head, index.pages.first().map(|(number, _)| *number)).await?;
        let first = head.stored.first().into_iter().chain(first_page.first()).min().unwrap_or(head.next);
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
            groups: try_join_all(groups).await?,
        })
    }

    async fn group_status(
        &self,
        partition: &Partition,
        name: &Name,
        head: &Head,
        extra: &Extra,
        index: &Index,
    ) -> Result<GroupStatus> {
        let group = self.read_group(partition, name).await?;
        let page = self.page(partition, head, index.page_of(group.next)).await?;
        let mut waiting =
            head.stored.count_from(group.next) + page.count_from(group.next) + index.count_after(group.next);
        if index.searched > Some(group.next) {
            // The shard is still looking for the messages that level 4 has parked.
            waiting += extra.parked.count.saturating_sub(index.count());
        }
        let dead = group.dead.from(0).filter(|offset| head.stored.contains(*offset)).count() as u64;

        // The timer of a retry outlasts a message that age or a limit drops.
        let (stored, gone): (Vec<topic::PendingDelivery>, Vec<_>) =
            group.pending.iter().partition(|pending| head.stored.contains(pending.offset));
        let in_record = stored.len() as u64;
        let others = (head.stored.count() + extra.parked.count).saturating_sub(waiting + dead + in_record);
        let mut pending = in_record + extra.group(name).map_or(0, |extra| extra.retries).min(others);

        // An ordered group waits for its consumer even if the message is gone.
        if extra.is_ordered {
            pending += gone.iter().filter(|pending| pending.token != 0).count() as u64;
        }
        Ok(GroupStatus { name: name.to_string(), waiting, pending, dead })
    }

    async fn page(&self, partition: &Partition, head: &Head, number: Option<u64>) -> Result<Offsets> {
        let Some(number) = number else { return Ok(Offsets::default()) };
        let entry = self.read(&partition.page(number), None).await?;
        Ok(Page::of_topic(head.topic_id, entry).map_err(|_| self.refusal_error(Refusal::Damaged))?.0)
    }

    pub(super) async fn read_group(&self, partition: &Partition, name: &Name) -> Result<topic::Group> {
        let group = self.read(&partition.group(name), None).await?.map(topic::Group::decode).transpose();
        Ok(group.map_err(|_| self.refusal_error(Refusal::Damaged))?.unwrap_or_default())
    }
}
