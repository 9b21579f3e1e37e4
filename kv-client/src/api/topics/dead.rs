//! A consumer group's dead letters: messages that have exhausted their delivery attempts.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_core::{
    refusal::Refusal,
    topic::{DeadLetterReasons, Name, Partition, TopicAction},
    types::Ttl,
};

use super::{
    BATCH_MAX, CONCURRENT_READS_MAX, Group, Message, invalid,
    lifecycle::{Layout, ignore_error},
    name_of, partial_failure,
};
use crate::model::error::{ErrorKind, Result};

/// A function that builds the action to retry or discard dead-lettered messages, given the consumer group's name and
/// the messages' offsets.
type DeadLetterAction = fn(Name, Vec<u64>) -> TopicAction;

impl Group {
    /// Lists the group's dead messages in partition and offset order, each with the [reason](Message::reason) for its
    /// last failure. Dead messages remain stored, and count towards the topic's limits, until they are retried or
    /// discarded. A message has no reason if its consumer crashed.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist.
    pub async fn dead(&self) -> Result<DeadMessages> {
        let (layout, dead) = self.dead_offsets().await?;
        let mut places = Vec::new();
        for (partition, offsets) in layout.partitions.iter().zip(dead).filter(|(_, offsets)| !offsets.is_empty()) {
            let mut reasons = self.reasons(partition, layout.id).await?.0;
            places.extend(offsets.into_iter().map(|offset| (partition.clone(), offset, reasons.remove(&offset))));
        }

        let topic = self.topic.clone();
        let reads = stream::iter(places).map(move |(partition, offset, reason)| {
            let topic = topic.clone();
            async move {
                let Some(entry) = topic.read(&partition.message(offset), None).await? else { return Ok(None) };
                let mut message = Message::of(&partition, offset, &entry);
                message.reason = reason.map(|reason| String::from_utf8_lossy(&reason).into_owned());
                Ok(Some(message))
            }
        });
        Ok(DeadMessages(
            reads.buffered(CONCURRENT_READS_MAX).try_filter_map(|found| std::future::ready(Ok(found))).boxed(),
        ))
    }

    /// Requeues the group's dead-lettered messages with their attempt counts reset, and returns how many were requeued.
    /// A group can have at most 1,024 pending messages per partition. Messages beyond that limit remain dead-lettered.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist.
    pub async fn retry_dead(&self) -> Result<u64> {
        self.change_all_dead(TopicAction::RetryDead).await
    }

    /// Discards the group's dead messages by marking them as settled, and returns how many were discarded.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist.
    pub async fn discard_dead(&self) -> Result<u64> {
        self.change_all_dead(TopicAction::DiscardDead).await
    }

    /// Requeues one dead message with a fresh set of attempts. Returns `false` if the message is not dead, or if the
    /// group already has 1,024 pending messages in that partition.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist, or `Invalid` if the partition doesn't exist.
    pub async fn retry_message(&self, partition: u32, offset: u64) -> Result<bool> {
        self.change_one_dead(TopicAction::RetryDead, partition, offset).await
    }

    /// Discards one dead message by marking it as settled. Returns `false` if the message is not dead.
    ///
    /// # Errors
    /// Same as [`Self::retry_message`].
    pub async fn discard_message(&self, partition: u32, offset: u64) -> Result<bool> {
        self.change_one_dead(TopicAction::DiscardDead, partition, offset).await
    }

    async fn change_all_dead(&self, action: DeadLetterAction) -> Result<u64> {
        let (layout, dead) = self.dead_offsets().await?;
        let mut changed = 0;
        for (partition, offsets) in layout.partitions.iter().zip(dead) {
            for offsets in offsets.chunks(BATCH_MAX) {
                let action = action(name_of(self.name())?, offsets.to_vec());
                let done = self.topic.run_and_sweep(partition, layout.id, action).await;
                changed += done.map_err(|error| partial_failure(error, changed > 0))?;
            }
        }
        Ok(changed)
    }

    async fn change_one_dead(&self, action: DeadLetterAction, number: u32, offset: u64) -> Result<bool> {
        let name = name_of(self.name())?;
        let layout = self.topic.read_layout(None).await?;
        let Some(partition) = layout.partitions.get(number as usize) else {
            return Err(invalid(format!("the topic {} has no partition {number}", self.topic.name())));
        };

        self.dead_in(partition, layout.id).await?;
        Ok(self.topic.run_and_sweep(partition, layout.id, action(name, vec![offset])).await? > 0)
    }

    /// Returns the topic's layout (its id and partitions) and, for each partition, the offsets of the consumer group's
    /// dead-lettered messages.
    async fn dead_offsets(&self) -> Result<(Arc<Layout>, Vec<Vec<u64>>)> {
        name_of(self.name())?;
        let layout = self.topic.read_layout(None).await?;
        let mut dead = Vec::new();
        for partition in &layout.partitions {
            dead.push(self.dead_in(partition, layout.id).await?);
        }

        if dead.iter().all(Option::is_none) {
            return Err(self.topic.refusal_error(Refusal::NoGroup));
        }
        Ok((layout, dead.into_iter().map(Option::unwrap_or_default).collect()))
    }

    /// Returns the offsets of the consumer group's dead-lettered messages in one partition, or `None` if the group
    /// isn't registered in that partition.
    async fn dead_in(&self, partition: &Partition, topic_id: u64) -> Result<Option<Vec<u64>>> {
        let name = name_of(self.name())?;
        let head = self.topic.head(partition, topic_id).await?;
        if !head.groups.contains(&name) {
            return Ok(None);
        }
        let mut group = self.topic.read_group(partition, &name).await?;

        // If a consumer crashed during a message's last attempt, the message is only marked dead by the group's next
        // claim, so send an empty claim. A caller with read-only permission is denied and continues without it.
        if group.pending.iter().any(|pending| (1..=pending.attempts).contains(&head.limits.attempts_max)) {
            let claim = TopicAction::Claim { group: name.clone(), count: 0, visibility: Ttl::clamped(1) };
            ignore_error(ErrorKind::Denied, self.topic.run(partition, topic_id, claim).await)?;
            group = self.topic.read_group(partition, &name).await?;
        }
        Ok(Some(group.dead.from(0).collect()))
    }

    async fn reasons(&self, partition: &Partition, topic_id: u64) -> Result<DeadLetterReasons> {
        let entry = self.topic.read(&partition.reasons(&name_of(self.name())?), None).await?;
        let found =
            entry.map(DeadLetterReasons::decode).transpose().map_err(|_| self.topic.refusal_error(Refusal::Damaged))?;
        Ok(found.filter(|(id, _)| *id == topic_id).map_or_default(|(_, reasons)| reasons))
    }
}

/// A [`Stream`] of a group's dead messages, created by [`Group::dead`]. If a message can't be read, the stream yields
/// an error in its place and continues.
#[must_use = "nothing is read until the stream is"]
pub struct DeadMessages(BoxStream<'static, Result<Message>>);

impl DeadMessages {
    /// Returns the next dead message, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Option<Result<Message>> {
        self.0.next().await
    }
}

impl Stream for DeadMessages {
    type Item = Result<Message>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for DeadMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadMessages").finish_non_exhaustive()
    }
}
