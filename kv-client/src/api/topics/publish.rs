//! Publishing, and the part of a transaction that is on a topic. A plain publish is a transaction with only that part.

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

/// A publish; made by [`Topic::publish`] and [`Topic::publish_batch`].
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

/// The way in which a publish finds its partition.
#[derive(Clone, Copy, Debug)]
enum Route {
    ByKey,
    /// By this number, but by its key if the topic is ordered.
    Spread(u32),
    Fixed(u32),
}

impl Topic {
    /// Publishes a message of up to 1 MiB, less its key and 16 bytes. The client's own retries store it once; another
    /// call after an unknown outcome may store it again, unless both have one [id](Publish::id).
    ///
    /// A message without a key goes to any partition that has room.
    ///
    /// # Errors
    /// `NotFound` without the topic, `Full` at its limits; otherwise as a put.
    pub fn publish(&self, value: impl IntoValue) -> Publish {
        self.publish_batch([value])
    }

    /// Publishes 1 to 128 messages of together 2 MiB to one partition: all in their order, or none.
    pub fn publish_batch(&self, values: impl IntoIterator<Item = impl IntoValue>) -> Publish {
        let time_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let messages = values.into_iter().map(|value| TopicMessage { value: value.into(), key: Bytes::new(), time_ms });
        // One too many is enough for a refusal.
        let messages = messages.take(BATCH_MAX + 1).collect();
        Publish { topic: self.clone(), messages, delay: None, id: None, deadline: None, route: Route::ByKey }
    }

    /// Reads the topic's settings, and returns the partition that each of these publishes would go to.
    #[doc(hidden)] // For the server.
    pub async fn partitions_for(&self, publishes: &[Publish], deadline: Duration) -> Result<Vec<u32>> {
        let layout = self.read_layout(Some(deadline)).await?;
        let may_spread = self.may_spread(&layout, publishes, Some(deadline)).await?;
        publishes.iter().map(|publish| Ok(publish.partition(&layout, may_spread, &[])?.name().1)).collect()
    }

    /// Whether the topic is unordered. That costs a read, so it is `false` wherever it makes no difference.
    async fn may_spread(&self, layout: &Layout, publishes: &[Publish], deadline: Option<Duration>) -> Result<bool> {
        if layout.partitions.len() == 1 || !publishes.iter().any(|publish| matches!(publish.route, Route::Spread(_))) {
            return Ok(false);
        }
        let entry = Box::pin(self.read(&layout.partitions[0].extra(), deadline)).await?;
        Ok(!Extra::of_topic(layout.id, entry).map_err(|_| self.refusal_error(Refusal::Damaged))?.is_ordered)
    }
}

impl Publish {
    /// Sets the key. Messages with one key go to one partition; those without take turns, and pass over a
    /// partition that is full. An empty key is none.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        let key = Bytes::copy_from_slice(key.as_ref());
        self.messages.iter_mut().for_each(|message| message.key = key.clone());
        self
    }

    /// Lets nobody get the messages before this time has passed, 1 millisecond to 100 years. They get their offsets when
    /// they are due, and count for the topic's limits from now on. Each must fit into 1 MiB less its key and 80 bytes.
    ///
    /// This needs a cluster at level 4. Zero stands for no delay.
    pub fn delay(self, delay: Duration) -> Self {
        Self { delay: (!delay.is_zero()).then_some(delay), ..self }
    }

    /// Sets a deduplication id of 1 to 128 bytes. Within the topic's [window](super::TopicOptions::dedup_window), a further
    /// publish with this id and the same key stores nothing, whatever its messages are, and gets the first result.
    ///
    /// A duplicate gets that result even if the topic is full by then.
    ///
    /// This needs a cluster at level 4.
    pub fn id(self, id: impl AsRef<[u8]>) -> Self {
        Self { id: Some(Bytes::copy_from_slice(id.as_ref())), ..self }
    }

    /// Sets the deadline of the call.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Lets this number choose the partition in place of the key, unless the topic is ordered.
    #[doc(hidden)] // For the server.
    pub fn spread(self, number: u32) -> Self {
        Self { route: Route::Spread(number), ..self }
    }

    /// Sets the partition, whatever the keys are.
    #[doc(hidden)] // For the server.
    pub fn in_partition(self, number: u32) -> Self {
        Self { route: Route::Fixed(number), ..self }
    }

    /// Appends the messages of another publish, with their keys.
    #[doc(hidden)] // For the server.
    pub fn and(mut self, other: Self) -> Self {
        self.messages.extend(other.messages);
        self
    }

    /// Reads the window of deduplication of the partition that the publish would go to.
    #[doc(hidden)] // For the server.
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
            return Err(invalid("the batch has no message"));
        }
        let delay = self.delay.map(|delay| time_of("a delay", delay)).transpose()?;
        let stored = |message: &TopicMessage| match delay {
            Some(delay) => {
                message_to_value(&TopicMessage { time_ms: message.time_ms + delay.millis(), ..message.clone() })
            }
            None => message_to_value(message),
        };
        let messages = self.messages.iter().map(stored).collect::<std::result::Result<_, _>>()?;

        // A plain publish also works in a cluster below level 4.
        Ok(match (delay, self.id.clone()) {
            (None, None) => TopicAction::Append(messages),
            (delay, id) => TopicAction::Publish(Publishing { messages, delay, id }),
        })
    }

    /// Only the partition that has stored a publish knows its id, so a repetition must go to the same one.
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
            (Some(first), _) if chosen.any(|other| other != first) => Err(one_partition()),
            (Some(first), _) => Ok(first),
            (None, Some(id)) => Ok(at(ring::position(id).0)),
            (None, None) => {
                let turn = u64::from(self.topic.0.round_robin.fetch_add(1, Ordering::Relaxed));
                let mut in_turn = (turn..).take(layout.partitions.len()).map(at);
                Ok(in_turn.find(|partition| !full.contains(partition)).unwrap_or(at(turn)))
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

/// The part of a transaction that is on a topic.
#[derive(Clone, Debug)]
pub(super) enum TopicPart {
    /// Its partition is chosen when the transaction runs.
    Publish(Publish),
    Command(Topic, TopicCommand),
}

impl TopicStep for TopicPart {
    fn combine_after(self, earlier: Arc<dyn TopicStep>) -> Result<Self> {
        let earlier: Arc<dyn Any + Send + Sync> = earlier;
        let mut both = Arc::unwrap_or_clone(earlier.downcast::<Self>().map_err(|_| one_partition())?);

        match (&mut both, self) {
            (Self::Publish(all), Self::Publish(more)) if all.topic.name() == more.topic.name() => {
                all.messages.extend(more.messages);
                all.messages.truncate(BATCH_MAX + 1);
            }
            (Self::Command(_, all), Self::Command(_, more)) if all.partition == more.partition => {
                match (&mut all.action, more.action) {
                    (TopicAction::Ack(group, all), TopicAction::Ack(same, more)) if *group == same => all.extend(more),
                    _ => return Err(one_partition()),
                }
            }
            _ => return Err(one_partition()),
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
                // A publisher goes on with a topic that was created anew.
                Refusal::NoTopic if self.command(full, deadline).await?.topic_id != command.topic_id => Ok(()),
                Refusal::NoTopic if matches!(command.action, TopicAction::Ack(..) | TopicAction::Fail(..)) => {
                    Err(topic.foreign_delivery())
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

fn one_partition() -> Error {
    invalid(
        "a transaction either publishes to one partition, or acknowledges in one partition for one group; divide it",
    )
}
