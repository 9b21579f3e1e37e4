//! Purging a topic, which deletes its messages but keeps its options and consumer groups.

use futures_util::{TryStreamExt, future::join_all};
use kv_core::topic::{KeyKind, Partition, Slot, TopicAction, TopicResult};

use super::{BATCH_MAX, Topic, command_limit::CommandLimiter, partial_failure, unexpected_result};
use crate::model::error::Result;

impl Topic {
    /// Deletes all messages currently in the topic, and returns how many were deleted. This includes delayed,
    /// unacknowledged and dead-lettered messages. Messages that are published or become due during the purge are kept.
    ///
    /// In an ordered topic, a message that is being processed keeps blocking its partition until the consumer finishes
    /// or the visibility timeout expires. That message also counts as pending until the group next requests messages.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist. If the outcome is unknown, retry the call.
    pub async fn purge(&self) -> Result<u64> {
        let layout = self.read_layout(None).await?;
        let mut purges = Vec::new();
        for partition in &layout.partitions {
            let end = self.head(partition, layout.id).await?.next;
            let timers_end = self.extra(partition, layout.id).await?.counter;
            purges.push(Purge { topic: self, partition, topic_id: layout.id, end, timers_end, deleted: 0 });
        }

        let results = join_all(purges.iter_mut().map(Purge::run)).await;
        let deleted = purges.iter().map(|purge| purge.deleted).sum();
        results.into_iter().collect::<Result<()>>().map_err(|error| partial_failure(error, deleted > 0))?;
        Ok(deleted)
    }
}

/// The state of one partition's purge while it is in progress.
struct Purge<'a> {
    topic: &'a Topic,
    partition: &'a Partition,
    topic_id: u64,
    /// The offset at which the purge stops: the partition's next offset when the purge started. Delayed messages have
    /// no offset yet, so the `timers_end` field sets the equivalent limit on their sequence numbers.
    end: u64,
    timers_end: u64,
    deleted: u64,
}

impl Purge<'_> {
    /// Purges the partition, repeating until a pass deletes nothing.
    ///
    /// A single pass can miss a message that consumers are retrying. Such a message moves between keys, and may move to
    /// one that the pass has already visited. It goes from the consumer group's record to a timer, then to the group's
    /// queue of due retries, and back to the group's record.
    async fn run(&mut self) -> Result<()> {
        self.delete_stored().await?;
        loop {
            let before = self.deleted;
            self.cancel_waiting().await?;
            self.delete_stored().await?;
            if self.deleted == before {
                return Ok(());
            }
        }
    }

    async fn cancel_waiting(&mut self) -> Result<()> {
        for prefix in self.partition.slot_prefixes() {
            let mut batches = self.topic.client().keys_below(prefix.as_bytes()).stream().try_chunks(BATCH_MAX);
            while let Some(batch) = batches.try_next().await.map_err(|failed| failed.1)? {
                let slots = batch.iter().filter_map(|entry| self.slot_to_cancel(&entry.key)).collect();
                self.send(TopicAction::Cancel { end: self.end, slots }).await?;
            }
        }
        Ok(())
    }

    /// Returns the id of the delayed message or scheduled retry stored at `key`, if the purge should cancel it. Returns
    /// `None` for unrelated keys, and for delayed messages that were published after the purge started.
    ///
    /// Retries are always returned. If a retry's message is newer than the purge, the shard ignores the cancellation.
    fn slot_to_cancel(&self, key: &[u8]) -> Option<Slot> {
        match Partition::of_key(key)?.1 {
            KeyKind::Slot(Slot::Timer { number, bytes: 1.. }) if number >= self.timers_end => None,
            KeyKind::Slot(slot) => Some(slot),
            _ => None,
        }
    }

    async fn delete_stored(&mut self) -> Result<()> {
        let mut repeats = CommandLimiter::default();
        while self.send(TopicAction::Purge(self.end)).await? {
            repeats.count(self.topic, self.partition).await?;
        }
        Ok(())
    }

    /// Sends one of the purge's delete commands to the partition, and adds the deleted messages to the total. Returns
    /// whether repeating the command might delete more.
    async fn send(&mut self, action: TopicAction) -> Result<bool> {
        let result = self.topic.run(self.partition, self.topic_id, action).await?;
        let TopicResult::Done { count, needs_sweep } = result else { return Err(unexpected_result()) };
        self.deleted += u64::from(count);
        Ok(count > 0 || needs_sweep)
    }
}
