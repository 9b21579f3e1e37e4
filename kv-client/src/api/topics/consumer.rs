//! Consumers: each waits until its group can claim something, claims offsets, and reads their messages.
//!
//! Nothing is claimed before the application asks for it, so a busy consumer hides no message from an idle one.

use std::{
    collections::VecDeque,
    fmt,
    ops::Deref,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{
    Stream, StreamExt,
    future::try_join_all,
    stream::{self, BoxStream},
};
use kv_core::{
    topic::{Awaited, Name, TopicAction, TopicResult},
    types::Ttl,
};
use tokio::time::{Instant, timeout_at};

use super::{
    BATCH_MAX, DeliveryId, Group, Message, READS_AT_ONCE, Topic, TopicPart, Verdict, invalid,
    lifecycle::Layout,
    name_of, time_of,
    turns::{Reader, Turns, ended},
    unexpected_result,
};
use crate::{
    api::operations::Call,
    model::error::{Outcome, Result},
};

/// The time for which a delivery hides its message from other consumers, unless [`Consume::visibility`] sets another.
pub const VISIBILITY_DEFAULT: Duration = Duration::from_secs(30);
const BYTES_DEFAULT: usize = 16 * 1024 * 1024;

/// The start of a consumer; made by [`Topic::consume`].
#[derive(Clone, Debug)]
#[must_use = "nothing is consumed until it is awaited"]
pub struct Consume {
    group: Group,
    visibility: Duration,
    batch: usize,
    bytes_max: usize,
}

impl Topic {
    /// Joins a group, whose consumers share the messages. A new group begins at the oldest stored message.
    ///
    /// # Errors
    /// `NotFound` without the topic; `Invalid` if it has 32 other groups.
    pub fn consume(&self, group: impl AsRef<str>) -> Consume {
        Consume { group: self.group(group), visibility: VISIBILITY_DEFAULT, batch: 1, bytes_max: BYTES_DEFAULT }
    }
}

impl Consume {
    /// Sets the time after which a message that is not acknowledged goes to another consumer.
    pub fn visibility(self, visibility: Duration) -> Self {
        Self { visibility, ..self }
    }

    /// Claims up to so many messages at once, 1 to 128. The visibility time of them all runs from the claim.
    pub fn batch(self, batch: usize) -> Self {
        Self { batch, ..self }
    }

    /// Ends a batch before it has more bytes than this, 16 MiB by default. It has at least one message.
    pub fn max_bytes(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Claims one batch without a [`Consumer`]. It is empty if no message comes within `wait`.
    ///
    /// # Errors
    /// As [`Topic::consume`]. Messages of a failed claim come again after their visibility time.
    pub async fn claim(self, wait: Duration) -> Result<Vec<Delivery>> {
        let end = self.group.topic.client().backend.end_of_call(Some(wait));
        let mut claims = self.join().await?;
        loop {
            let mut number = claims.turns.next_ready();
            if number.is_none() && Instant::now() < end {
                // Only the wait is cut short: a claim that is under way must reach the caller.
                number = timeout_at(end, claims.turns.next()).await.ok().transpose()?;
            }
            let Some(number) = number else { return Ok(Vec::new()) };
            let deliveries = claims.claim(number).await?;
            if !deliveries.is_empty() {
                return Ok(deliveries);
            }
        }
    }

    /// Adds the group to all partitions at once, so that a queue keeps their messages for it.
    async fn join(self) -> Result<Claims> {
        if !(1..=BATCH_MAX).contains(&self.batch) {
            return Err(invalid(format!("a consumer claims 1 to {BATCH_MAX} messages at once")));
        }
        let (name, visibility) = (name_of(self.group.name())?, time_of("a visibility time", self.visibility)?);
        let layout = self.group.topic.read_layout(None).await?;
        let claimer = Arc::new(Claimer {
            group: self.group,
            name,
            layout,
            visibility,
            count: self.batch as u32,
            bytes_max: self.bytes_max,
        });
        let mut numbers: Vec<_> = (0..claimer.layout.partitions.len()).collect();
        fastrand::shuffle(&mut numbers);
        let found = try_join_all(numbers.iter().map(|number| claimer.join(*number))).await?;
        let mut claims = Claims { claimer, turns: Turns::default() };
        numbers.into_iter().zip(found).for_each(|(number, may_have_more)| claims.give_back(number, may_have_more));
        Ok(claims)
    }
}

impl IntoFuture for Consume {
    type Output = Result<Consumer>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { Ok(Consumer { batches: self.join().await?.into_stream(), claimed: VecDeque::new() }) })
    }
}

struct Claims {
    claimer: Arc<Claimer>,
    turns: Turns,
}

impl Reader for Claims {
    type Item = Delivery;

    async fn read(&mut self) -> Result<Vec<Delivery>> {
        let number = self.turns.next().await?;
        self.claim(number).await
    }
}

impl Claims {
    async fn claim(&mut self, number: usize) -> Result<Vec<Delivery>> {
        // In a task, since a write that nobody polls would hold up the later ones of its session.
        let claimed = tokio::spawn(self.claimer.clone().claim(number)).await.map_err(|_| ended())?;
        // After a failure it waits too, so that a shard without a leader does not hold up the other partitions.
        self.give_back(number, matches!(claimed, Ok((_, true))));
        Ok(claimed?.0)
    }

    fn give_back(&mut self, number: usize, may_have_more: bool) {
        let Claimer { group, name, layout, count, .. } = &*self.claimer;
        if may_have_more {
            self.turns.again(number);
        } else {
            self.turns.wait(&group.topic, layout, number, Awaited::Claimable(name.clone()), *count);
        }
    }
}

struct Claimer {
    group: Group,
    name: Name,
    layout: Arc<Layout>,
    visibility: Ttl,
    count: u32,
    bytes_max: usize,
}

impl Claimer {
    fn action(&self, count: u32) -> TopicAction {
        TopicAction::Claim { group: self.name.clone(), count, visibility: self.visibility }
    }

    /// Adds the group to a partition that lacks it. Returns whether a claim may get something.
    async fn join(&self, number: usize) -> Result<bool> {
        let (topic, partition) = (&self.group.topic, &self.layout.partitions[number]);
        let head = topic.head(partition, self.layout.id).await?;
        if !head.groups.contains(&self.name) {
            topic.run(partition, self.layout.id, self.action(0)).await?;
        }
        let group = topic.read_group(partition, &self.name).await?;
        Ok(!group.pending.is_empty() || head.stored.count_from(group.next) > 0)
    }

    /// The deliveries, and whether the partition has more.
    async fn claim(self: Arc<Self>, number: usize) -> Result<(Vec<Delivery>, bool)> {
        let (topic, partition) = (&self.group.topic, &self.layout.partitions[number]);
        let TopicResult::Claimed(claimed) = topic.run(partition, self.layout.id, self.action(self.count)).await? else {
            return Err(unexpected_result());
        };
        let id =
            |offset| DeliveryId { topic_id: self.layout.id, partition: number as u32, offset, token: claimed.token };
        let read = |(offset, _)| async move { topic.read(&partition.message(offset), None).await };
        let mut entries = stream::iter(claimed.deliveries.clone()).map(read).buffered(READS_AT_ONCE);
        let (mut deliveries, mut gone, mut unread, mut bytes) = (Vec::new(), Vec::new(), &claimed.deliveries[..], 0);
        let read = loop {
            let (entry, &(offset, attempts)) = match entries.next().await.zip(unread.first()) {
                Some((Ok(entry), delivery)) => (entry, delivery),
                Some((Err(error), _)) if deliveries.is_empty() => break Err(error),
                _ => break Ok(()),
            };
            bytes += entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
            match entry {
                _ if bytes > self.bytes_max && !deliveries.is_empty() => break Ok(()),
                Some(entry) if entry.revision < claimed.revision => {
                    let (message, group) = (Message::of(partition, offset, &entry), self.group.clone());
                    deliveries.push(Delivery { message, attempts, id: id(offset), group });
                }
                // The topic was created anew, or restored, since the claim.
                Some(_) => {}
                None => gone.push(id(offset)),
            }
            unread = &unread[1..];
        };
        drop(entries);
        let _or_at_their_next_claim = self.group.settle(gone, Verdict::Done).await;
        let released: Vec<_> = unread.iter().map(|(offset, _)| id(*offset)).collect();
        let outcome =
            self.group.settle(released, Verdict::Release).await.map_or(Outcome::Unknown, |_| Outcome::NotApplied);
        read.map(|()| (deliveries, claimed.has_more || !unread.is_empty())).map_err(|error| error.with_outcome(outcome))
    }
}

/// The deliveries to one consumer, as a [`Stream`]; made by [`Topic::consume`].
///
/// It goes on after an error that may pass, such as a long outage. It ends after any other, as when the topic is deleted.
#[must_use = "nothing is consumed until the stream is read"]
pub struct Consumer {
    batches: BoxStream<'static, Result<Vec<Delivery>>>,
    claimed: VecDeque<Delivery>,
}

impl Consumer {
    /// Waits for the next delivery. None is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Delivery>> {
        StreamExt::next(self).await
    }

    /// The same for all that one claim has brought. They are of one partition, and [`Group::settle`] takes them at once.
    pub async fn next_batch(&mut self) -> Option<Result<Vec<Delivery>>> {
        Some(self.next().await?.map(|first| [first].into_iter().chain(self.claimed.drain(..)).collect()))
    }
}

impl Stream for Consumer {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.claimed.is_empty()
            && let Some(batch) = ready!(self.batches.poll_next_unpin(context))
        {
            self.claimed = batch?.into();
        }
        Poll::Ready(self.claimed.pop_front().map(Ok))
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}

/// A [`Message`] that a consumer has for its visibility time. Unless it is acknowledged, it is delivered again.
///
/// Its calls fail with `Conflict` once it is settled, or has gone to another consumer.
#[derive(Clone, Debug)]
#[must_use = "a message that is not acknowledged is delivered again"]
pub struct Delivery {
    message: Message,
    attempts: u32,
    id: DeliveryId,
    group: Group,
}

impl Deref for Delivery {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.message
    }
}

impl Delivery {
    /// The number of the message's deliveries to this group, from 1.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Its name, for [`Group::settle`].
    #[must_use]
    pub fn id(&self) -> DeliveryId {
        self.id
    }

    /// Settles the message for this group. [`Transaction::ack`](crate::Transaction::ack) writes a result with it.
    ///
    /// # Errors
    /// `Conflict` if it comes too late; otherwise as a put.
    pub async fn ack(&self) -> Result<()> {
        self.group.settle_together(&[self.id], Verdict::Done).await
    }

    /// Gives the message back, for another attempt after this pause. After the last attempt it is dead at once.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn retry_after(&self, pause: Duration) -> Result<()> {
        self.group.settle_together(&[self.id], Verdict::RetryAfter(pause)).await
    }

    /// Gives the message back untried, as before a stop. It is due at once, and this delivery counts as no attempt.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn release(&self) -> Result<()> {
        self.group.settle_together(&[self.id], Verdict::Release).await
    }

    /// Keeps the message for this time from now.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn extend(&self, time: Duration) -> Result<()> {
        self.group.settle_together(&[self.id], Verdict::Extend(time)).await
    }

    pub(crate) fn ack_part(&self) -> Result<TopicPart> {
        self.group.settling(&[self.id], Verdict::Done)
    }
}
