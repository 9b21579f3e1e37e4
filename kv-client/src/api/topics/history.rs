//! Reading a partition backwards, to page through its history or to find where its last N messages start.

use std::ops::Range;

use futures_util::TryStreamExt;
use kv_core::{
    topic::{Head, Partition},
    types::{Entry, Value},
};

use super::{BATCH_MAX, Message, Topic, invalid};
use crate::{
    api::operations::scan::Scan,
    model::{error::Result, types::Consistency},
};

/// Target size in bytes of one page of messages from `Topic::history`. The page ends with the message that brings it to
/// this size.
const PAGE_BYTES: usize = 1024 * 1024;

impl Topic {
    /// Returns a page of a partition's history: the newest stored messages before offset `before`, or before the end of
    /// the partition if it is `None`. The messages are in ascending offset order.
    ///
    /// A page contains up to `limit` messages, and is cut off at about 1 MiB. To fetch the preceding page, pass the
    /// offset of this page's first message. A short page doesn't mean that there are no older messages; only an empty
    /// page does.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist, or `Invalid` if the partition doesn't exist or `limit` is not
    /// between 1 and 128.
    pub async fn history(&self, partition: u32, before: Option<u64>, limit: usize) -> Result<Vec<Message>> {
        if !(1..=BATCH_MAX).contains(&limit) {
            return Err(invalid(format!("the limit of a history page must be 1 to {BATCH_MAX} messages")));
        }
        let layout = self.read_layout(None).await?;
        let Some(partition) = layout.partitions.get(partition as usize) else {
            let last = layout.partitions.len() - 1;
            return Err(invalid(format!("{} has no partition {partition}; its last one is {last}", self.name())));
        };

        let end = self.head(partition, layout.id).await?.next.min(before.unwrap_or(u64::MAX));
        if end == 0 {
            return Ok(Vec::new());
        }

        let mut entries = self.scan(partition, 0..end).reverse().limit(limit as u64).stream();
        let mut messages = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(entry) = entries.try_next().await?
        {
            let Some((_, offset)) = Partition::of_message(&entry.key) else { continue };
            bytes += entry.value.len();
            let entry = Entry { revision: entry.revision, value: Value::new(entry.value)? };
            messages.push(Message::of(partition, offset, &entry));
        }
        messages.reverse();

        // Check that the topic wasn't recreated during the scan, or the page could mix messages from the old and new
        // topic.
        self.head(partition, layout.id).await?;
        Ok(messages)
    }

    /// Returns the offset of the oldest of a partition's last `count` stored messages. If there are no such messages,
    /// returns the partition's end offset.
    pub(super) async fn first_of_last(&self, partition: &Partition, head: &Head, count: u64) -> Result<u64> {
        let gapless = head.next.saturating_sub(count);
        if head.stored.count_from(gapless) == head.next - gapless {
            return Ok(gapless);
        }
        if self.extra(partition, head.topic_id).await?.timers_created_max() == 0 {
            return Ok(first_of_last_in_head(head, count));
        }

        // Gaps in the head's offset list may contain messages that are waiting for retries, so scan the keys.
        let mut entries = self.scan(partition, 0..head.next).reverse().keys_only().limit(count).stream();
        let mut first = head.next;
        while let Some(entry) = entries.try_next().await? {
            first = Partition::of_message(&entry.key).map_or(first, |(_, offset)| offset);
        }
        Ok(first)
    }

    /// Builds a linearizable scan of the partition's messages in the given offset range.
    pub(super) fn scan(&self, partition: &Partition, offsets: Range<u64>) -> Scan {
        let [from, to] = [offsets.start, offsets.end].map(|offset| partition.message(offset));
        self.client().scan(from.as_bytes()..to.as_bytes()).consistency(Consistency::Linearizable)
    }
}

/// Returns the offset of the oldest of a partition's last `count` messages, like [`Topic::first_of_last`]. Requires the
/// partition's metadata record (`head`) to list the offsets of all stored messages.
///
/// This uses binary search, because a maliciously crafted record can list arbitrarily many offsets.
fn first_of_last_in_head(head: &Head, count: u64) -> u64 {
    let mut open = 0..head.next;
    while !open.is_empty() {
        let middle = open.start.midpoint(open.end);
        if head.stored.count_from(middle) > count {
            open.start = middle + 1;
        } else {
            open.end = middle;
        }
    }
    head.stored.from(open.start).next().unwrap_or(head.next)
}
