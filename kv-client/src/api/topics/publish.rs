//! Publishing, and the topic step of a transaction. A standalone publish is a transaction that consists of only that
//! step.

use std::{
    any::Any,
    fmt, slice,
    sync::{Arc, atomic::Ordering},
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kv_core::{
    refusal::Refusal,
    ring,
    topic::{Extra, Partition, Publishing, TopicAction, TopicCommand},
};
use kv_proto::{convert::message_to_value, v1::TopicMessage};
use tokio::time::{Instant, timeout_at};

use super::{BATCH_MAX, Published, Topic, invalid, lifecycle::Layout, time_of, unexpected_result};
use crate::{
    api::operations::{
        Call,
        transaction::{Transaction, topic_step::TopicStep},
    },
    model::{
        error::{Error, Result},
        value::IntoValue,
    },
};

/// A publish request, created by [`Topic::publish`] or [`Topic::publish_batch`].
#[derive(Clone)]
#[must_use = "nothing is published until it is awaited"]
pub struct Publish {
    pub(super) topic: Topic,
    messages: Vec<TopicMessage>,
    delay: Option<Duration>,
    id: Option<Bytes>,
    deadline: Option<Duration>,
    route: Route,
}

impl fmt::Debug for Publish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publish").field("topic", &self.topic).field("delay", &self.delay).finish_non_exhaustive()
    }
}

/// How a publish chooses its partition.
#[derive(Clone, Copy, Debug)]
enum Route {
    ByKey,
    /// Choose the partition by this number, modulo the partition count. An ordered topic routes by message key instead.
    Spread(u32),
    Fixed(u32),
}

impl Topic {
    /// Publishes a message. The value can be up to 1 MiB, minus the size of the key and 16 bytes.
    ///
    /// The client's automatic retries never store the message twice. Publishing again after an unknown outcome can
    /// store a duplicate, unless both calls use the same deduplication [id](Publish::id).
    ///
    /// A message without a key goes to any partition that isn't full.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist, or `Full` if it is at one of its limits. Other errors are the
    /// same as for a put.
    pub fn publish(&self, value: impl IntoValue) -> Publish {
        self.publish_batch([value])
    }

    /// Publishes 1 to 128 messages, totalling at most 2 MiB, to one partition. The batch is atomic: either all messages
    /// are stored, in order, or none is.
    pub fn publish_batch(&self, values: impl IntoIterator<Item = impl IntoValue>) -> Publish {
        let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let messages = values.into_iter().map(|value| TopicMessage { value: value.into(), key: Bytes::new(), time_ms });
        // One message over the limit is enough to get the batch rejected.
        let messages = messages.take(BATCH_MAX + 1).collect();
        Publish { topic: self.clone(), messages, delay: None, id: None, deadline: None, route: Route::ByKey }
    }

    /// Reads the topic's settings, and returns the partition number that each of `publishes` would be routed to.
    #[doc(hidden)] // Only for use by kv-server.
    pub async fn partitions_for(&self, publishes: &[Publish], deadline: Duration) -> Result<Vec<u32>> {
        let layout = self.read_layout(Some(deadline)).await?;
        let may_spread = self.may_spread(&layout, publishes, Some(deadline)).await?;
        publishes.iter().map(|publish| Ok(publish.partition(&layout, may_spread, &[])?.name().1)).collect()
    }

    /// Returns whether publishes with `Route::Spread` may ignore the message key when choosing a partition, which an
    /// ordered topic doesn't allow.
    ///
    /// Checking whether the topic is ordered costs a read. If the answer wouldn't affect any of `publishes`, this skips
    /// the read and returns `false`.
    async fn may_spread(&self, layout: &Layout, publishes: &[Publish], deadline: Option<Duration>) -> Result<bool> {
        if layout.partitions.len() == 1 || !publishes.iter().any(|publish| matches!(publish.route, Route::Spread(_))) {
            return Ok(false);
        }
        let entry = Box::pin(self.read(&layout.partitions[0].extra(), deadline)).await?;
        Ok(!Extra::of_topic(layout.id, entry).map_err(|_| self.refusal_error(Refusal::Damaged))?.is_ordered)
    }
}

impl Publish {
    /// Sets the message key. Messages with the same key go to the same partition. Messages without a key are
    /// distributed round-robin, skipping full partitions. An empty key counts as no key.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        let key = Bytes::copy_from_slice(key.as_ref());
        self.messages.iter_mut().for_each(|message| message.key = key.clone());
        self
    }

    /// Delays delivery of the messages by `delay`, from 1 millisecond to 100 years. Zero means no delay. Delayed
    /// messages count towards the topic's limits immediately, but are only assigned offsets when they become due. Each
    /// can be up to 1 MiB, minus the size of its key and 80 bytes. If a disk is full, messages that are due wait until
    /// there is free space.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: (!delay.is_zero()).then_some(delay), ..self }
    }

    /// Sets a deduplication id of 1 to 128 bytes. Within the topic's [deduplication
    /// window](super::TopicOptions::dedup_window), a later publish with the same id and message key is treated as a
    /// duplicate, even if its messages differ.
    ///
    /// A duplicate stores nothing and returns the result of the first publish, even if the topic has since become full.
    pub fn id(self, id: impl AsRef<[u8]>) -> Self {
        Self { id: Some(Bytes::copy_from_slice(id.as_ref())), ..self }
    }

    /// Sets the deadline for this publish.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Chooses the partition by `number` (modulo the partition count) instead of by the message key. In an ordered
    /// topic, `number` is ignored.
    #[doc(hidden)] // Only for use by kv-server.
    pub fn spread(self, number: u32) -> Self {
        Self { route: Route::Spread(number), ..self }
    }

    /// Sends the messages to partition `number`, regardless of their keys.
    #[doc(hidden)] // Only for use by kv-server.
    pub fn in_partition(self, number: u32) -> Self {
        Self { route: Route::Fixed(number), ..self }
    }

    /// Appends the messages of `other` to this publish, preserving their keys.
    #[doc(hidden)] // Only for use by kv-server.
    pub fn and(mut self, other: Self) -> Self {
        self.messages.extend(other.messages);
        self
    }

    /// Returns how long deduplication ids are retained by the partition that this publish would be routed to.
    #[doc(hidden)] // Only for use by kv-server.
    pub async fn dedup_window(&self) -> Result<Duration> {
        let layout = self.topic.read_layout(None).await?;
        let may_spread = self.topic.may_spread(&layout, slice::from_ref(self), None).await?;
        let extra = self.topic.extra(self.partition(&layout, may_spread, &[])?, layout.id).await?;
        Ok(Duration::from_millis(extra.tuning.dedup_window.millis()))
    }

    async fn command(&self, full: &[Partition], deadline: Duration) -> Result<TopicCommand> {
        let action = self.action()?;
        let layout = self.topic.layout(Some(deadline)).await?;
        let may_spread = self.topic.may_spread(&layout, slice::from_ref(self), Some(deadline)).await?;
        Ok(TopicCommand { partition: self.partition(&layout, may_spread, full)?.clone(), topic_id: layout.id, action })
    }

    fn action(&self) -> Result<TopicAction> {
        if self.messages.is_empty() {
            return Err(invalid("the batch has no messages"));
        }
        let delay = self.delay.map(|delay| time_of("a delay", delay)).transpose()?;
        let stored = |message: &TopicMessage| match delay {
            Some(delay) => {
                message_to_value(&TopicMessage { time_ms: message.time_ms + delay.millis(), ..message.clone() })
            }
            None => message_to_value(message),
        };
        let messages = self.messages.iter().map(stored).collect::<std::result::Result<_, _>>()?;

        Ok(match (delay, self.id.clone()) {
            (None, None) => TopicAction::Append(messages),
            (delay, id) => TopicAction::Publish(Publishing { messages, delay, id }),
        })
    }

    /// Chooses the partition for this publish. An explicitly requested partition takes precedence, then the hash of the
    /// message key, and then the hash of the deduplication id. With none of these, partitions are chosen round-robin,
    /// skipping those in `full`.
    ///
    /// The deduplication id affects routing because it is only recorded in the partition that stored the publish, so a
    /// duplicate must reach that same partition.
    fn partition<'a>(&self, layout: &'a Layout, may_spread: bool, full: &[Partition]) -> Result<&'a Partition> {
        let at = |number: u64| &layout.partitions[(number % layout.partitions.len() as u64) as usize];
        match self.route {
            Route::Fixed(number) => return Ok(at(number.into())),
            Route::Spread(number) if may_spread => return Ok(at(number.into())),
            Route::Spread(_) | Route::ByKey => {}
        }

        let keys = self.messages.iter().map(|message| &message.key).filter(|key| !key.is_empty());
        let mut chosen = keys.map(|key| at(ring::position(key).0));

        match (chosen.next(), &self.id) {
            (Some(first), _) if chosen.any(|other| other != first) => Err(multiple_partitions_error()),
            (Some(first), _) => Ok(first),
            (None, Some(id)) => Ok(at(ring::position(id).0)),
            (None, None) => {
                let turn = u64::from(self.topic.0.round_robin.fetch_add(1, Ordering::Relaxed));
                let mut round_robin = (turn..).take(layout.partitions.len()).map(at);
                Ok(round_robin.find(|partition| !full.contains(partition)).unwrap_or(at(turn)))
            }
        }
    }
}

impl IntoFuture for Publish {
    type Output = Result<Published>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let client = self.topic.client().clone();
        let deadline = self.deadline.unwrap_or(client.backend.deadline());
        let transact = client.transact(Transaction::new().on_topic(Ok(TopicPart::Publish(self)))).deadline(deadline);
        Box::pin(async { transact.await?.published.ok_or_else(unexpected_result) })
    }
}

/// The part of a transaction that operates on a topic: a publish, or a command for a specific partition.
#[derive(Clone, Debug)]
pub(super) enum TopicPart {
    /// A publish, whose partition is chosen when the transaction is executed.
    Publish(Publish),
    Command(Topic, TopicCommand),
}

impl TopicStep for TopicPart {
    fn combine_after(self, earlier: Arc<dyn TopicStep>) -> Result<Self> {
        let earlier: Arc<dyn Any + Send + Sync> = earlier;
        let mut both = Arc::unwrap_or_clone(earlier.downcast::<Self>().map_err(|_| multiple_partitions_error())?);

        match (&mut both, self) {
            (Self::Publish(all), Self::Publish(more)) if all.topic.name() == more.topic.name() => {
                all.messages.extend(more.messages);
                all.messages.truncate(BATCH_MAX + 1);
            }
            (Self::Command(_, all), Self::Command(_, more)) if all.partition == more.partition => {
                match (&mut all.action, more.action) {
                    (TopicAction::Ack(group, all), TopicAction::Ack(same, more)) if *group == same => all.extend(more),
                    _ => return Err(multiple_partitions_error()),
                }
            }
            _ => return Err(multiple_partitions_error()),
        }
        Ok(both)
    }

    fn command<'a>(&'a self, full: &'a [Partition], deadline: Instant) -> BoxFuture<'a, Result<TopicCommand>> {
        match self {
            Self::Publish(publish) => {
                Box::pin(publish.command(full, deadline.saturating_duration_since(Instant::now())))
            }
            Self::Command(_, command) => Box::pin(async { Ok(command.clone()) }),
        }
    }

    fn has_caused(&self, error: &Error) -> bool {
        matches!(self, Self::Command(_, command) if error.key() == Some(command.partition.head().as_bytes()))
    }

    fn handle_rejection<'a>(
        &'a self,
        command: &'a TopicCommand,
        refusal: Refusal,
        full: &'a mut Vec<Partition>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (Self::Publish(Publish { topic, .. }) | Self::Command(topic, _)) = self;
            let error = topic.refusal_error(refusal);

            match refusal {
                Refusal::Again if Instant::now() < deadline => Ok(()),
                // If the topic was recreated, retry the publish on the new topic.
                Refusal::NoTopic if self.command(full, deadline).await?.topic_id != command.topic_id => Ok(()),
                Refusal::NoTopic if matches!(command.action, TopicAction::Ack(..) | TopicAction::Fail(..)) => {
                    Err(topic.foreign_delivery_error())
                }
                Refusal::Full => {
                    full.push(command.partition.clone());
                    if !full.contains(&self.command(full, deadline).await?.partition) {
                        return Ok(());
                    }
                    Err(timeout_at(deadline, topic.partition_full_error(command)).await.ok().flatten().unwrap_or(error))
                }
                Refusal::Late => Err(error.with_key(command.partition.head().as_bytes())),
                _ => Err(error),
            }
        })
    }
}

fn multiple_partitions_error() -> Error {
    invalid("a transaction either publishes to one partition, or acknowledges in one partition for one group; split it")
}
