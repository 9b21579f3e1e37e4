//! A group of consumers: the end of its deliveries, its dead messages, and its removal.

use std::{fmt, str::FromStr, sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_core::{
    refusal::Refusal,
    topic::{self, Name, PARTITIONS_MAX, Partition, Settlement, TopicAction, TopicCommand},
};

use super::{
    BATCH_MAX, Message, READS_AT_ONCE, Topic, TopicPart, invalid,
    lifecycle::{Layout, unless},
    name_of, time_of, unfinished,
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
        let (mut ids, mut late) = (Vec::from_iter(deliveries), Vec::new());
        ids.sort_unstable();
        ids.dedup();
        let by_partition =
            ids.chunk_by(|one, other| (one.topic_id, one.partition) == (other.topic_id, other.partition));
        let batches: Vec<_> = by_partition.flat_map(|ids| ids.chunks(BATCH_MAX)).collect();
        for (done, batch) in batches.into_iter().enumerate() {
            if self.is_late(batch, verdict).await.map_err(|error| unfinished(error, done > 0))? {
                let each = try_join_all(batch.chunks(1).map(|one| self.is_late(one, verdict)))
                    .await
                    .map_err(|error| unfinished(error, true))?;
                late.extend(batch.iter().zip(each).filter(|(_, is_late)| *is_late).map(|(id, _)| *id));
            }
        }
        Ok(late)
    }

    /// Its dead messages, by partition and offset. They stay, and count for the topic's limits, until they are retried or discarded.
    ///
    /// # Errors
    /// `NotFound` without the topic or the group.
    pub async fn dead(&self) -> Result<impl Stream<Item = Result<Message>> + Send + Unpin + use<>> {
        let ((layout, dead), topic) = (self.dead_offsets().await?, self.topic.clone());
        let places = dead
            .into_iter()
            .enumerate()
            .flat_map(|(number, offsets)| offsets.into_iter().map(move |offset| (number, offset)));
        let reads = stream::iter(places).map(move |(number, offset)| {
            let (topic, partition) = (topic.clone(), layout.partitions[number].clone());
            async move {
                Ok(topic
                    .read(&partition.message(offset), None)
                    .await?
                    .map(|entry| Message::of(&partition, offset, &entry)))
            }
        });
        Ok(reads.buffered(READS_AT_ONCE).try_filter_map(|found| std::future::ready(Ok(found))).boxed())
    }

    /// Gives its dead messages new attempts, and returns their number. Those stay dead for which a partition has no room
    /// among its 1,024 pending ones.
    ///
    /// # Errors
    /// `NotFound` without the topic or the group.
    pub async fn retry_dead(&self) -> Result<u64> {
        self.change_dead(TopicAction::RetryDead).await
    }

    /// Settles its dead messages, and returns their number.
    ///
    /// # Errors
    /// `NotFound` without the topic or the group.
    pub async fn discard_dead(&self) -> Result<u64> {
        self.change_dead(TopicAction::DiscardDead).await
    }

    /// Removes the group, and returns whether it existed. A queue deletes all that its other groups have settled. Stop
    /// the group's consumers first: their next claim would add it again.
    ///
    /// # Errors
    /// `NotFound` without the topic.
    pub async fn remove(&self) -> Result<bool> {
        Ok(self.topic.run_everywhere(TopicAction::RemoveGroup(name_of(&self.name)?)).await? > 0)
    }

    async fn is_late(&self, ids: &[DeliveryId], verdict: Verdict) -> Result<bool> {
        Ok(unless(ErrorKind::Conflict, self.settle_together(ids, verdict).await)?.is_none())
    }

    pub(super) async fn settle_together(&self, ids: &[DeliveryId], verdict: Verdict) -> Result<()> {
        self.topic.client().transact(Transaction::new().on_topic(self.settling(ids, verdict))).await.map(drop)
    }

    /// The command for one or more deliveries of one partition.
    pub(super) fn settling(&self, ids: &[DeliveryId], verdict: Verdict) -> Result<TopicPart> {
        let verdict = match verdict {
            Verdict::Done => topic::Verdict::Done,
            Verdict::Release => topic::Verdict::Release,
            Verdict::RetryAfter(pause) => {
                topic::Verdict::RetryAfter(time_of("a pause", pause.max(Duration::from_millis(1)))?)
            }
            Verdict::Extend(time) => topic::Verdict::Extend(time_of("a visibility time", time)?),
        };
        let settlements = ids.iter().map(|id| Settlement { offset: id.offset, token: id.token, verdict }).collect();
        let partition = Partition::new(&name_of(self.topic.name())?, ids[0].partition)?;
        let action = TopicAction::Ack(name_of(&self.name)?, settlements);
        Ok(TopicPart::Command(self.topic.clone(), TopicCommand { partition, topic_id: ids[0].topic_id, action }))
    }

    async fn change_dead(&self, action: fn(Name, Vec<u64>) -> TopicAction) -> Result<u64> {
        let ((layout, dead), mut changed) = (self.dead_offsets().await?, 0);
        for (partition, offsets) in layout.partitions.iter().zip(dead) {
            for offsets in offsets.chunks(BATCH_MAX) {
                let action = action(name_of(&self.name)?, offsets.to_vec());
                changed += self
                    .topic
                    .run_and_sweep(partition, layout.id, action)
                    .await
                    .map_err(|error| unfinished(error, changed > 0))?;
            }
        }
        Ok(changed)
    }

    /// Those of each partition.
    async fn dead_offsets(&self) -> Result<(Arc<Layout>, Vec<Vec<u64>>)> {
        let (name, layout) = (name_of(&self.name)?, self.topic.read_layout(None).await?);
        let (mut dead, mut exists) = (Vec::new(), false);
        for partition in &layout.partitions {
            exists = exists || self.topic.head(partition, layout.id).await?.groups.contains(&name);
            dead.push(self.topic.read_group(partition, &name).await?.dead.from(0).collect());
        }
        if exists { Ok((layout, dead)) } else { Err(self.topic.refused(Refusal::NoGroup)) }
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
            let (ids, partition) = (
                u128::from_str_radix(ids, 16).ok()?,
                partition.parse().ok().filter(|number| *number < PARTITIONS_MAX)?,
            );
            Some(Self { topic_id: (ids >> 64) as u64, partition, offset: offset.parse().ok()?, token: ids as u64 })
        };
        parse().ok_or_else(|| invalid("this is no id of a delivery; give one that a claim has returned"))
    }
}
