//! Topic status, assembled from each partition's head and group records.

use std::{collections::BTreeSet, time::SystemTime};

use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_core::{
    refusal::Refusal,
    topic::{self, Extra, Head, Index, Limits, Name, Offsets, Page, Partition},
};

use super::{CONCURRENT_HEADS_MAX, Message, Topic, TopicOptions};
use crate::model::error::Result;

/// The status of a topic. The numbers are read one after another, so they are not a consistent snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicStatus {
    /// The topic's name.
    pub name: String,
    /// The topic's options. `options.groups` lists all current consumer groups.
    pub options: TopicOptions,
    /// The status of each partition, indexed by partition number.
    pub partitions: Vec<PartitionStatus>,
}

/// The status of one partition of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The offset of the oldest stored message, or `next` if the partition is empty.
    pub first: u64,
    /// The offset that will be assigned to the next message.
    pub next: u64,
    /// Number of messages stored in the partition.
    pub messages: u64,
    /// Total size of the stored messages in bytes.
    pub bytes: u64,
    /// Number of messages dropped because they expired or the partition reached a limit.
    pub dropped: u64,
    /// Number of delayed messages that are not due yet. They count towards the partition's limits, but are not included
    /// in `messages`.
    pub delayed: u64,
    /// Total size in bytes of the delayed messages that are not due yet.
    pub delayed_bytes: u64,
    /// The publish time of the oldest stored message.
    pub oldest: Option<SystemTime>,
    /// The status of each consumer group in this partition.
    pub groups: Vec<GroupStatus>,
}

/// A consumer group's backlog: counts of the stored messages that the group hasn't finished with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The consumer group's name.
    pub name: String,
    /// Number of messages that were never delivered to the group.
    pub waiting: u64,
    /// Number of messages that are held by a consumer or waiting for a retry.
    pub pending: u64,
    /// Number of dead-lettered messages, which have exhausted their delivery attempts.
    pub dead: u64,
}

impl TopicStatus {
    /// Returns the number of stored messages across all partitions.
    #[must_use]
    pub fn messages(&self) -> u64 {
        self.partitions.iter().fold(0, |sum, partition| sum.saturating_add(partition.messages))
    }

    /// Returns the number of delayed messages that are not due yet, across all partitions.
    #[must_use]
    pub fn delayed(&self) -> u64 {
        self.partitions.iter().fold(0, |sum, partition| sum.saturating_add(partition.delayed))
    }

    /// Returns the status of each consumer group, summed over all partitions.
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
    /// Returns the topic's options, its message counts and the progress of its consumer groups.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist.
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

    /// Reads a partition's status. Also returns the two parts of the partition's metadata in which the topic's options
    /// are stored, `Limits` and `Extra`.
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
            // The shard is still searching for messages that were parked (stored but unlisted) at level 4.
            waiting += extra.parked.count.saturating_sub(index.count());
        }
        let dead = group.dead.from(0).filter(|offset| head.stored.contains(*offset)).count() as u64;

        // A retry's timer remains even after its message expires or is dropped by a limit.
        let (stored, gone): (Vec<topic::PendingDelivery>, Vec<_>) =
            group.pending.iter().partition(|pending| head.stored.contains(pending.offset));
        let in_record = stored.len() as u64;
        let others = (head.stored.count() + extra.parked.count).saturating_sub(waiting + dead + in_record);
        let mut pending = in_record + extra.group(name).map_or(0, |extra| extra.retries).min(others);

        // In an ordered topic, the group waits for the consumer even if the message no longer exists.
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
