//! A group of consumers: the end of its deliveries, its place in the topic, and its removal.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use kv_core::{
    level::Level,
    refusal::Refusal,
    topic::{
        self, Failure, Name, PARTITIONS_MAX, Partition, Retry, Settlement, Slot, TopicAction, TopicCommand, Tuning,
    },
    types::Ttl,
};

use super::{
    BATCH_MAX, Nack, Start, Topic, TopicPart, invalid, lifecycle::ignore_error, name_of, partial_failure, time_of,
};
use crate::{
    api::operations::transaction::Transaction,
    model::error::{Error, ErrorKind, Result},
};

/// A group of a topic; made by [`Topic::group`].
#[derive(Clone, Debug)]
pub struct Group {
    pub(super) topic: Topic,
    name: Arc<str>,
}

/// The name of one delivery. Its text can be passed to another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeliveryId {
    pub(super) topic_id: u64,
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) token: u64,
}

/// A consumer's word on a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// As [`Delivery::ack`](super::Delivery::ack).
    Done,
    /// As [`Delivery::retry_after`](super::Delivery::retry_after).
    RetryAfter(Duration),
    /// As [`Delivery::extend`](super::Delivery::extend).
    Extend(Duration),
    /// As [`Delivery::release`](super::Delivery::release).
    Release,
}

/// The way in which an operator moves a group.
#[derive(Clone, Copy)]
enum Direction {
    Back,
    Forward,
}

/// A consumer's word, as a shard takes it.
#[derive(Clone, Debug)]
pub(super) enum Disposition {
    Verdict(topic::Verdict),
    Failure(Failure),
}

impl Disposition {
    pub(super) fn of(verdict: Verdict) -> Result<Self> {
        Ok(Self::Verdict(match verdict {
            Verdict::Done => topic::Verdict::Done,
            Verdict::Release => topic::Verdict::Release,
            Verdict::RetryAfter(pause) => topic::Verdict::RetryAfter(pause_of(pause)?),
            Verdict::Extend(time) => topic::Verdict::Extend(time_of("a visibility time", time)?),
        }))
    }
}

fn pause_of(pause: Duration) -> Result<Ttl> {
    time_of("a pause", pause.max(Duration::from_millis(1)))
}

impl Topic {
    /// The group with this name. Its first consumer creates it.
    #[must_use]
    pub fn group(&self, name: impl AsRef<str>) -> Group {
        Group { topic: self.clone(), name: name.as_ref().into() }
    }
}

impl Group {
    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Gives many deliveries one verdict, with one command for each partition. Returns those for which it is too late.
    ///
    /// # Errors
    /// `NotFound` without the topic or the group. After an error, some may be done.
    pub async fn settle(
        &self,
        deliveries: impl IntoIterator<Item = DeliveryId>,
        verdict: Verdict,
    ) -> Result<Vec<DeliveryId>> {
        self.settle_all(Vec::from_iter(deliveries), &Disposition::of(verdict)?).await
    }

    /// The same for [failed attempts](super::Delivery::fail).
    ///
    /// # Errors
    /// As [`Self::settle`].
    pub async fn fail(
        &self,
        deliveries: impl IntoIterator<Item = DeliveryId>,
        nack: impl Into<Nack>,
    ) -> Result<Vec<DeliveryId>> {
        let ids = Vec::from_iter(deliveries);
        let nack = nack.into();
        self.settle_all(ids, &self.disposition_for(&nack).await?).await
    }

    /// Adds the group, and returns whether it is new. From now on a queue keeps its messages for it.
    ///
    /// # Errors
    /// `NotFound` without the topic; `Invalid` if that has 32 other groups.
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

    /// Lets the group begin again at an earlier place, and returns the number of messages that it gets again. From there
    /// on it forgets which messages are pending or dead. A queue has only the messages that some group has not settled.
    /// A rewind never moves a group forward; [`Self::skip`] does.
    ///
    /// A message that waits for a retry may arrive twice. In an ordered topic, the replay begins when the running job
    /// has ended.
    ///
    /// # Errors
    /// `NotFound` without the topic or the group; `Invalid` below level 4. After an unknown outcome, call it again.
    pub async fn rewind(&self, start: impl Into<Start>) -> Result<u64> {
        self.move_to(start.into(), Direction::Back).await
    }

    /// Settles the group's messages before a place unprocessed, also those that wait for a retry, and returns their number.
    /// [`Start::Now`] skips the whole backlog. Dead messages stay, as do those that a consumer has.
    ///
    /// # Errors
    /// `NotFound` without the topic or the group; `Invalid` below level 5. After an unknown outcome, call it again.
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
        let cancels = own.is_some() && self.topic.lists_retries(partition).await?;
        let again = self.topic.run_and_sweep(partition, topic_id, TopicAction::Rewind(name.clone(), offset)).await?;

        // The rewind brings these messages back, so their retries would deliver them twice. Retries that have begun
        // since are needed.
        if cancels && let Some(own) = own {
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

            // Retries may have come back into the group's record meanwhile.
            Ok(skipped + self.topic.run_and_sweep(partition, topic_id, skip).await?)
        };
        rest.await.map_err(|error| partial_failure(error, true))
    }

    /// Removes the group, and returns whether it existed. A queue deletes all that its other groups have settled. Stop the
    /// group's consumers first: their next claim would add it again.
    ///
    /// Below level 5, a queue also deletes the messages of this group's waiting retries beyond the first 128, unless
    /// another group had yet to get them when they failed.
    ///
    /// # Errors
    /// `NotFound` without the topic.
    pub async fn remove(&self) -> Result<bool> {
        let has_existed = self.topic.run_on_all_partitions(TopicAction::RemoveGroup(name_of(&self.name)?)).await? > 0;
        self.topic.cancel_retries_of_removed_groups().await.map_err(|error| partial_failure(error, has_existed))?;
        Ok(has_existed)
    }

    /// Below level 4 a cluster keeps no reasons, and each topic has the default backoff.
    pub(super) async fn disposition_for(&self, nack: &Nack) -> Result<Disposition> {
        let pause = nack.pause.map(pause_of).transpose()?;
        if !nack.is_final && self.topic.client().backend.level().await? < Level::TOPIC_TIMERS {
            return Ok(Disposition::Verdict(topic::Verdict::RetryAfter(
                pause.unwrap_or(Tuning::default().backoff_min),
            )));
        }
        Ok(Disposition::Failure(Failure { pause, is_final: nack.is_final, ..Failure::default() }.because(&nack.reason)))
    }

    async fn settle_all(&self, mut ids: Vec<DeliveryId>, disposition: &Disposition) -> Result<Vec<DeliveryId>> {
        ids.sort_unstable();
        ids.dedup();
        let by_partition =
            ids.chunk_by(|one, other| (one.topic_id, one.partition) == (other.topic_id, other.partition));
        let batches: Vec<_> = by_partition.flat_map(|ids| ids.chunks(BATCH_MAX)).collect();

        // One late delivery makes the shard refuse its whole batch.
        let mut late = Vec::new();
        for (done, batch) in batches.into_iter().enumerate() {
            if self.is_late(batch, disposition).await.map_err(|error| partial_failure(error, done > 0))? {
                let each = try_join_all(batch.chunks(1).map(|one| self.is_late(one, disposition)))
                    .await
                    .map_err(|error| partial_failure(error, true))?;
                late.extend(batch.iter().zip(each).filter(|(_, is_late)| *is_late).map(|(id, _)| *id));
            }
        }
        Ok(late)
    }

    async fn is_late(&self, ids: &[DeliveryId], disposition: &Disposition) -> Result<bool> {
        Ok(ignore_error(ErrorKind::Conflict, self.settle_batch(ids, disposition).await)?.is_none())
    }

    pub(super) async fn settle_batch(&self, ids: &[DeliveryId], disposition: &Disposition) -> Result<()> {
        self.topic.client().transact(Transaction::new().on_topic(self.command(ids, disposition))).await.map(drop)
    }

    /// The command for one or more deliveries of one partition.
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
        parse().ok_or_else(|| invalid("this is no id of a delivery; give one that a claim has returned"))
    }
}
