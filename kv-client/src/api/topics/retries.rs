//! Cancels the retries that a group no longer needs. A shard can't list its timers, so the client finds them by a scan.
//!
//! If that is cut short, no message is lost: a retry that stays only keeps its message until its pause has ended.

use std::future::ready;

use futures_util::TryStreamExt;
use kv_core::{
    level::Level,
    topic::{KeyKind, Partition, Retry, Slot, Timer, TopicAction},
    types::{Entry, Value},
};

use super::{BATCH_MAX, Topic, lifecycle::ignore_error, name_of};
use crate::model::{
    error::{ErrorKind, Result},
    types::{Consistency, KeyEntry},
};

impl Topic {
    /// They would keep their messages in a queue, after all other groups have settled those.
    pub(super) async fn cancel_retries_of_removed_groups(&self) -> Result<()> {
        let layout = self.layout(None).await?;
        for partition in &layout.partitions {
            let extra = self.extra(partition, layout.id).await?;
            let owned = extra.groups.iter().map(|group| group.retries).fold(0, u64::saturating_add);
            if extra.retries <= owned || !self.lists_retries(partition).await? {
                continue;
            }

            // An id from the counter on is that of a newer group.
            let is_orphan = |_, retry: Retry| {
                retry.group_id < extra.counter
                    && extra.groups.iter().all(|group| group.returns.group_id != retry.group_id)
            };
            self.cancel_retries(partition, layout.id, &is_orphan).await?;
        }
        Ok(())
    }

    /// Cancels the chosen retries of a partition, and returns their number. The shard must [list](Self::lists_retries)
    /// their messages, or it would delete those although other groups need them.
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

    /// Whether the partition's shard is known to have level 5.
    pub(super) async fn lists_retries(&self, partition: &Partition) -> Result<bool> {
        // In the middle of an upgrade, the check would wait for the level until its deadline.
        if self.client().backend.level().await? < Level::LISTED_RETRIES {
            return Ok(false);
        }
        Ok(ignore_error(ErrorKind::Invalid, self.check_level(partition, Level::LISTED_RETRIES).await)?.is_some())
    }

    /// Fails with `Invalid` if the partition's shard lacks this level, 4 or 5. It sends a command of that level which names
    /// no topic, and so changes nothing.
    pub(super) async fn check_level(&self, partition: &Partition, level: Level) -> Result<()> {
        let action =
            if level < Level::LISTED_RETRIES { TopicAction::Purge(0) } else { TopicAction::Skip(name_of("probe")?, 0) };
        ignore_error(ErrorKind::NotFound, self.run(partition, fastrand::u64(1..), action).await).map(drop)
    }
}

/// The timer in an entry, if it is one of this topic. A shard does nothing with any other.
pub(super) fn timer_of(entry: &KeyEntry, topic_id: u64) -> Option<(Slot, Timer)> {
    let (_, KeyKind::Slot(slot)) = Partition::of_key(&entry.key)? else { return None };
    let value = Value::new(entry.value.clone()).ok()?;
    let (id, timer) = Timer::decode(Entry { revision: entry.revision, value }).ok()?;
    (id == topic_id).then_some((slot, timer))
}
