//! Empties a topic, and keeps its options and its groups.

use futures_util::{TryStreamExt, future::join_all};
use kv_core::topic::{KeyKind, Partition, Slot, TopicAction, TopicResult};

use super::{BATCH_MAX, Topic, command_limit::CommandLimiter, partial_failure, unexpected_result};
use crate::model::error::Result;

impl Topic {
    /// Deletes the messages that the topic has now, also delayed, pending and dead ones, and returns their number.
    /// Messages that are published meanwhile stay, as do delayed ones that become due meanwhile.
    ///
    /// An ordered partition still waits until its running job ends, or until that job's visibility time does. Such a job
    /// counts as pending until the group's next claim.
    ///
    /// # Errors
    /// `NotFound` without the topic; `Invalid` below level 4. After an error with an unknown outcome, call it again.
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

/// The purge of one partition.
struct Purge<'a> {
    topic: &'a Topic,
    partition: &'a Partition,
    topic_id: u64,
    /// The first offset, and the first number of a timer, that have come after its beginning.
    end: u64,
    timers_end: u64,
    deleted: u64,
}

impl Purge<'_> {
    /// While consumers go on, a retry circles from its group to a timer, a return queue, and the group again. So the purge
    /// goes round until it finds nothing.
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

    /// The shard spares the retries of newer messages. Newer delayed messages show by their numbers.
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

    /// Returns whether the same command might delete more.
    async fn send(&mut self, action: TopicAction) -> Result<bool> {
        let result = self.topic.run(self.partition, self.topic_id, action).await?;
        let TopicResult::Done { count, needs_sweep } = result else { return Err(unexpected_result()) };
        self.deleted += u64::from(count);
        Ok(count > 0 || needs_sweep)
    }
}
