//! Consumer groups: settling deliveries, rewinding or skipping ahead, and adding or removing a group.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use kv_core::{
    refusal::Refusal,
    topic::{self, Failure, Name, PARTITIONS_MAX, Partition, Retry, Settlement, Slot, TopicAction, TopicCommand},
    types::Ttl,
};

use super::{
    BATCH_MAX, Nack, Start, Topic, TopicPart, invalid, lifecycle::ignore_error, name_of, partial_failure, time_of,
};
use crate::{
    api::operations::transaction::Transaction,
    model::error::{Error, ErrorKind, Result},
};

/// A handle to one of a topic's consumer groups, created by [`Topic::group`].
#[derive(Clone, Debug)]
pub struct Group {
    pub(super) topic: Topic,
    name: Arc<str>,
}

/// Identifies one delivery of a message. The id can be formatted as a string and parsed by another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId {
    pub(super) topic_id: u64,
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) token: u64,
}

/// What a consumer does with a delivered message: acknowledge it, retry it later, extend its lease or release it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// Acknowledge the message, like [`Delivery::ack`](super::Delivery::ack).
    Done,
    /// Redeliver the message after this delay, like [`Delivery::retry_after`](super::Delivery::retry_after).
    RetryAfter(Duration),
    /// Reset the visibility timeout to this duration from now, like [`Delivery::extend`](super::Delivery::extend).
    Extend(Duration),
    /// Return the message without using up an attempt, like [`Delivery::release`](super::Delivery::release).
    Release,
}

/// The direction in which a consumer group's position is moved: back for a rewind, forward for a skip.
#[derive(Clone, Copy)]
enum Direction {
    Back,
    Forward,
}

/// A consumer's response to a delivered message, such as an acknowledgement or a failure report, in the form that is
/// sent to the shard.
#[derive(Clone, Debug)]
pub(super) enum Disposition {
    Verdict(topic::Verdict),
    Failure(Failure),
}

impl Disposition {
    /// Converts a negative acknowledgement into the form that is sent to the shard.
    pub(super) fn of_nack(nack: &Nack) -> Result<Self> {
        let pause = nack.pause.map(pause_of).transpose()?;
        Ok(Self::Failure(Failure { pause, is_final: nack.is_final, ..Failure::default() }.because(&nack.reason)))
    }

    pub(super) fn of(verdict: Verdict) -> Result<Self> {
        Ok(Self::Verdict(match verdict {
            Verdict::Done => topic::Verdict::Done,
            Verdict::Release => topic::Verdict::Release,
            Verdict::RetryAfter(pause) => topic::Verdict::RetryAfter(pause_of(pause)?),
            Verdict::Extend(time) => topic::Verdict::Extend(time_of("a visibility timeout", time)?),
        }))
    }
}

fn pause_of(pause: Duration) -> Result<Ttl> {
    time_of("a delay", pause.max(Duration::from_millis(1)))
}

impl Topic {
    /// Returns a handle to the consumer group with this name, without creating the group.
    #[must_use]
    pub fn group(&self, name: impl AsRef<str>) -> Group {
        Group { topic: self.clone(), name: name.as_ref().into() }
    }
}

impl Group {
    /// Returns the consumer group's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Applies `verdict` to multiple deliveries, batching up to 128 deliveries from the same partition into each
    /// command. Returns the ids of the deliveries that were already settled or redelivered.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist. After an error, some of the deliveries may have
    /// been settled.
    pub async fn settle(
        &self,
        deliveries: impl IntoIterator<Item = DeliveryId>,
        verdict: Verdict,
    ) -> Result<Vec<DeliveryId>> {
        self.settle_all(Vec::from_iter(deliveries), &Disposition::of(verdict)?).await
    }

    /// Reports a [failed attempt](super::Delivery::fail) for multiple deliveries. Like [`Self::settle`], returns the
    /// ids of the deliveries that were already settled or redelivered.
    ///
    /// # Errors
    /// Same as [`Self::settle`].
    pub async fn fail(
        &self,
        deliveries: impl IntoIterator<Item = DeliveryId>,
        nack: impl Into<Nack>,
    ) -> Result<Vec<DeliveryId>> {
        let ids = Vec::from_iter(deliveries);
        let nack = nack.into();
        self.settle_all(ids, &Disposition::of_nack(&nack)?).await
    }

    /// Adds the consumer group to the topic, and returns whether it is new. From then on, a queue retains messages
    /// until this group settles them.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist, or `Invalid` if it already has 32 other groups.
    pub async fn add(&self) -> Result<bool> {
        let name = name_of(&self.name)?;
        let layout = self.topic.read_layout(None).await?;
        let mut is_new = false;
        for partition in &layout.partitions {
            if !self.topic.head(partition, layout.id).await?.groups.contains(&name) {
                let claim = TopicAction::Claim { group: name.clone(), count: 0, visibility: Ttl::clamped(1) };
                self.topic.run(partition, layout.id, claim).await.map_err(|error| partial_failure(error, is_new))?;
                is_new = true;
            }
        }
        Ok(is_new)
    }

    /// Rewinds the consumer group to an earlier position, and returns the number of messages that will be redelivered.
    /// Messages from that position onwards no longer count as pending or dead-lettered. A rewind never moves a group
    /// forward; use [`Self::skip`] for that.
    ///
    /// A queue deletes a message once all groups have finished with it, and deleted messages can't be replayed. A
    /// message that is waiting for a retry may be delivered twice. In an ordered topic, the replay starts once the
    /// message currently being processed is finished.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist. If the outcome is unknown, retry the call.
    pub async fn rewind(&self, start: impl Into<Start>) -> Result<u64> {
        self.move_to(start.into(), Direction::Back).await
    }

    /// Moves the consumer group forward to position `to`, marking the earlier messages as done without delivering them.
    /// Returns how many were skipped. [`Start::Now`] skips the whole backlog.
    ///
    /// Messages that are waiting for a retry are skipped too. Dead-lettered messages and messages currently leased to a
    /// consumer are not.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic or the group doesn't exist. If the outcome is unknown, retry the call.
    pub async fn skip(&self, to: impl Into<Start>) -> Result<u64> {
        self.move_to(to.into(), Direction::Forward).await
    }

    async fn move_to(&self, start: Start, direction: Direction) -> Result<u64> {
        let name = name_of(&self.name)?;
        let position = self.topic.subscribe().from(start).await?.position().clone();
        let topic_id = position.topic_id;

        let mut moved = None;
        for (number, cursor) in (0..).zip(&position.cursors) {
            let partition = Partition::new(&name_of(self.topic.name())?, number)?;
            if self.topic.head(&partition, topic_id).await?.groups.contains(&name) {
                let done = match direction {
                    Direction::Back => self.rewind_in(&partition, topic_id, &name, cursor.next).await,
                    Direction::Forward => self.skip_in(&partition, topic_id, &name, cursor.next).await,
                };
                moved = Some(moved.unwrap_or(0) + done.map_err(|error| partial_failure(error, moved.is_some()))?);
            }
        }
        moved.ok_or_else(|| self.topic.refusal_error(Refusal::NoGroup))
    }

    async fn rewind_in(&self, partition: &Partition, topic_id: u64, name: &Name, offset: u64) -> Result<u64> {
        let before = self.topic.extra(partition, topic_id).await?;
        let own = before.group(name).filter(|own| own.retries > 0);
        let again = self.topic.run_and_sweep(partition, topic_id, TopicAction::Rewind(name.clone(), offset)).await?;

        // The rewind redelivers these messages, so cancel their retries to avoid delivering them twice. Retries
        // scheduled after the rewind must be kept.
        if let Some(own) = own {
            let is_replaced = |slot, retry: Retry| {
                let is_older = match slot {
                    Slot::Timer { number, .. } => number < before.counter,
                    Slot::Return { position, .. } => position < own.returns.positions.end,
                };
                is_older && retry.group_id == own.returns.group_id && retry.offset >= offset
            };
            self.topic
                .cancel_retries(partition, topic_id, &is_replaced)
                .await
                .map_err(|error| partial_failure(error, true))?;
        }
        Ok(again)
    }

    async fn skip_in(&self, partition: &Partition, topic_id: u64, name: &Name, offset: u64) -> Result<u64> {
        let skip = TopicAction::Skip(name.clone(), offset);
        let mut skipped = self.topic.run_and_sweep(partition, topic_id, skip.clone()).await?;

        let rest = async {
            let extra = self.topic.extra(partition, topic_id).await?;
            let Some(own) = extra.group(name) else { return Ok(skipped) };
            if own.retries > 0 {
                let is_skipped = |_, retry: Retry| retry.group_id == own.returns.group_id && retry.offset < offset;
                skipped += self.topic.cancel_retries(partition, topic_id, &is_skipped).await?;
            }

            // Skip again, because due retries may have moved back into the group's record in the meantime.
            Ok(skipped + self.topic.run_and_sweep(partition, topic_id, skip).await?)
        };
        rest.await.map_err(|error| partial_failure(error, true))
    }

    /// Removes the consumer group, and returns whether it existed. If the topic is a queue, it then deletes all
    /// messages that the remaining groups have finished with. Stop the group's consumers first, because their next
    /// request for messages would recreate the group.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist.
    pub async fn remove(&self) -> Result<bool> {
        let has_existed = self.topic.run_on_all_partitions(TopicAction::RemoveGroup(name_of(&self.name)?)).await? > 0;
        self.topic.cancel_retries_of_removed_groups().await.map_err(|error| partial_failure(error, has_existed))?;
        Ok(has_existed)
    }

    async fn settle_all(&self, mut ids: Vec<DeliveryId>, disposition: &Disposition) -> Result<Vec<DeliveryId>> {
        ids.sort_unstable();
        ids.dedup();
        let by_partition =
            ids.chunk_by(|one, other| (one.topic_id, one.partition) == (other.topic_id, other.partition));
        let batches: Vec<_> = by_partition.flat_map(|ids| ids.chunks(BATCH_MAX)).collect();

        // The shard rejects the whole batch if any delivery in it is late, so then settle its deliveries individually.
        let mut late = Vec::new();
        for (done, batch) in batches.into_iter().enumerate() {
            if self.settle_and_check_late(batch, disposition).await.map_err(|error| partial_failure(error, done > 0))? {
                let each = try_join_all(batch.chunks(1).map(|one| self.settle_and_check_late(one, disposition)))
                    .await
                    .map_err(|error| partial_failure(error, true))?;
                late.extend(batch.iter().zip(each).filter(|(_, is_late)| *is_late).map(|(id, _)| *id));
            }
        }
        Ok(late)
    }

    async fn settle_and_check_late(&self, ids: &[DeliveryId], disposition: &Disposition) -> Result<bool> {
        Ok(ignore_error(ErrorKind::Conflict, self.settle_batch(ids, disposition).await)?.is_none())
    }

    pub(super) async fn settle_batch(&self, ids: &[DeliveryId], disposition: &Disposition) -> Result<()> {
        self.topic.client().transact(Transaction::new().on_topic(self.command(ids, disposition))).await.map(drop)
    }

    /// Builds the topic command that acknowledges, fails, releases or extends the deliveries `ids`, as specified by
    /// `disposition`. `ids` must be non-empty and belong to one partition.
    pub(super) fn command(&self, ids: &[DeliveryId], disposition: &Disposition) -> Result<TopicPart> {
        let name = name_of(&self.name)?;
        let action = match disposition {
            &Disposition::Verdict(verdict) => TopicAction::Ack(
                name,
                ids.iter().map(|id| Settlement { offset: id.offset, token: id.token, verdict }).collect(),
            ),
            Disposition::Failure(failure) => {
                TopicAction::Fail(name, ids.iter().map(|id| (id.offset, id.token)).collect(), failure.clone())
            }
        };

        let partition = Partition::new(&name_of(self.topic.name())?, ids[0].partition)?;
        Ok(TopicPart::Command(self.topic.clone(), TopicCommand { partition, topic_id: ids[0].topic_id, action }))
    }
}

impl fmt::Display for DeliveryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:016x}{:016x}", self.partition, self.offset, self.topic_id, self.token)
    }
}

impl FromStr for DeliveryId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parse = || {
            let (partition, rest) = text.trim().split_once('-')?;
            let (offset, ids) = rest.split_once('-').filter(|(_, ids)| ids.len() == 32)?;
            let ids = u128::from_str_radix(ids, 16).ok()?;
            let partition = partition.parse().ok().filter(|number| *number < PARTITIONS_MAX)?;
            Some(Self { topic_id: (ids >> 64) as u64, partition, offset: offset.parse().ok()?, token: ids as u64 })
        };
        parse().ok_or_else(|| invalid("this is not a delivery id; use one that a claim returned"))
    }
}
