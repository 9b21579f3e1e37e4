//! Cancels retries that a consumer group no longer needs. A shard can't enumerate its timers, so the client finds them
//! with a scan.
//!
//! No message is lost if the cancellation is interrupted: a leftover retry only retains its message until its delay
//! expires.

use std::future::ready;

use futures_util::TryStreamExt;
use kv_core::{
    topic::{KeyKind, Partition, Retry, Slot, Timer, TopicAction},
    types::{Entry, Value},
};

use super::{BATCH_MAX, Topic};
use crate::model::{
    error::Result,
    types::{Consistency, KeyEntry},
};

impl Topic {
    /// Cancels the scheduled retries that belong to removed consumer groups. Otherwise a queue would keep the messages
    /// of those retries, even after all remaining groups have finished with them.
    pub(super) async fn cancel_retries_of_removed_groups(&self) -> Result<()> {
        let layout = self.layout(None).await?;
        for partition in &layout.partitions {
            let extra = self.extra(partition, layout.id).await?;
            let owned = extra.groups.iter().map(|group| group.retries).fold(0, u64::saturating_add);
            if extra.retries <= owned {
                continue;
            }

            // An id at or above the counter belongs to a group that was added after `extra` was read.
            let is_orphan = |_, retry: Retry| {
                retry.group_id < extra.counter
                    && extra.groups.iter().all(|group| group.returns.group_id != retry.group_id)
            };
            self.cancel_retries(partition, layout.id, &is_orphan).await?;
        }
        Ok(())
    }

    /// Cancels the scheduled retries in a partition that match `is_chosen`, and returns how many were cancelled.
    pub(super) async fn cancel_retries(
        &self,
        partition: &Partition,
        topic_id: u64,
        is_chosen: &(dyn Fn(Slot, Retry) -> bool + Sync),
    ) -> Result<u64> {
        let mut cancelled = 0;
        for prefix in partition.slot_prefixes() {
            let entries = self.client().scan_prefix(prefix.as_bytes()).consistency(Consistency::Linearizable).stream();
            let slots = entries.try_filter_map(|entry| match timer_of(&entry, topic_id) {
                Some((slot, Timer::Retry(retry))) if is_chosen(slot, retry) => ready(Ok(Some(slot))),
                _ => ready(Ok(None)),
            });

            let mut batches = slots.try_chunks(BATCH_MAX);
            while let Some(slots) = batches.try_next().await.map_err(|failed| failed.1)? {
                cancelled += slots.len() as u64;
                self.run(partition, topic_id, TopicAction::Cancel { end: u64::MAX, slots }).await?;
            }
        }
        Ok(cancelled)
    }
}

/// Decodes a scanned entry as a delayed message or a scheduled retry (a `Timer`), and returns it with the `Slot` that
/// identifies its key. Returns `None` for any other entry. Like the shards, this also ignores timers that don't belong
/// to the topic `topic_id`.
pub(super) fn timer_of(entry: &KeyEntry, topic_id: u64) -> Option<(Slot, Timer)> {
    let (_, KeyKind::Slot(slot)) = Partition::of_key(&entry.key)? else { return None };
    let value = Value::new(entry.value.clone()).ok()?;
    let (id, timer) = Timer::decode(Entry { revision: entry.revision, value }).ok()?;
    (id == topic_id).then_some((slot, timer))
}
