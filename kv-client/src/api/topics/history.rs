//! Reads a partition backwards: pages of its history, and the start of its last messages.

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

/// A page ends with the message that brings it to this size.
const PAGE_BYTES: usize = 1024 * 1024;

impl Topic {
    /// The newest stored messages of a partition before an offset, or before its end, in ascending order.
    ///
    /// A page has up to `limit` messages, and ends early at about 1 MiB. For the page before it, pass the offset of its
    /// first message. Only an empty page means that there are no older messages.
    ///
    /// # Errors
    /// `NotFound` without the topic; `Invalid` without the partition, or unless `limit` is 1 to 128.
    pub async fn history(&self, partition: u32, before: Option<u64>, limit: usize) -> Result<Vec<Message>> {
        if !(1..=BATCH_MAX).contains(&limit) {
            return Err(invalid(format!("the limit of a page of history is 1 to {BATCH_MAX} messages")));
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

        // If the topic was created anew meanwhile, the page could mix the messages of both.
        self.head(partition, layout.id).await?;
        Ok(messages)
    }

    /// The offset of the oldest among the last `count` stored messages, or the partition's end if there are none.
    pub(super) async fn first_of_last(&self, partition: &Partition, head: &Head, count: u64) -> Result<u64> {
        let gapless = head.next.saturating_sub(count);
        if head.stored.count_from(gapless) == head.next - gapless {
            return Ok(gapless);
        }
        if self.extra(partition, head.topic_id).await?.timers_created_max() == 0 {
            return Ok(first_of_last_in_head(head, count));
        }

        // The head's gaps may hold messages that wait for retries.
        let mut entries = self.scan(partition, 0..head.next).reverse().keys_only().limit(count).stream();
        let mut first = head.next;
        while let Some(entry) = entries.try_next().await? {
            first = Partition::of_message(&entry.key).map_or(first, |(_, offset)| offset);
        }
        Ok(first)
    }

    /// A scan of the messages with these offsets.
    pub(super) fn scan(&self, partition: &Partition, offsets: Range<u64>) -> Scan {
        let [from, to] = [offsets.start, offsets.end].map(|offset| partition.message(offset));
        self.client().scan(from.as_bytes()..to.as_bytes()).consistency(Consistency::Linearizable)
    }
}

/// [`Topic::first_of_last`] if the head names all messages. It bisects, since a forged head can name any number.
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
