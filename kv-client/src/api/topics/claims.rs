//! Claiming messages for a consumer group. A claim waits until the group has messages available, claims their offsets,
//! and then reads the messages.
//!
//! Invariant: a claimed message that never reaches the application is released, so it doesn't use up a delivery
//! attempt.

use std::{
    collections::VecDeque,
    fmt,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{join_all, try_join_all},
};
use kv_core::{
    topic::{Awaited, Claimed, Head, Name, TopicAction, TopicResult},
    types::{Ttl, VALUE_BYTES_MAX},
};
use tokio::{
    runtime,
    time::{Instant, sleep, sleep_until},
};

use super::{
    BATCH_MAX, CONCURRENT_READS_MAX, Consume, Delivery, DeliveryId, Group, Message, Verdict, invalid,
    lifecycle::Layout,
    name_of,
    scheduler::{BatchReader, PartitionScheduler, runtime_stopped_error},
    time_of, unexpected_result,
};
use crate::model::error::{Error, ErrorKind, Outcome, Result};

/// Number of empty responses, counted from the start of a consumer's `claim` call, after which the call returns an
/// empty batch as soon as its wait time is up. A shard can send many empty responses while it skips over deleted
/// messages.
const EMPTY_CLAIMS_MAX: u64 = 256;

/// Number of consecutive empty responses after which a consumer starts to back off before each request for messages.
/// This prevents a busy loop, since a corrupt topic record can cause empty responses indefinitely.
const CLAIMS_WITHOUT_BACKOFF_MAX: u64 = 16_384;
const CLAIM_BACKOFF: Duration = Duration::from_millis(10);

/// The deliveries from one claim that haven't been handed to the application yet. Dropping the batch releases them.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) deliveries: VecDeque<Delivery>,
    /// A lower bound on when the deliveries' visibility timeout started: the time just before the claim or latest
    /// extension was sent.
    pub(super) since: Instant,
    runtime: Option<runtime::Handle>,
}

impl Batch {
    pub(super) fn empty() -> Self {
        Self { deliveries: VecDeque::new(), since: Instant::now(), runtime: runtime::Handle::try_current().ok() }
    }

    pub(super) fn take_all(&mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.deliveries).into()
    }

    /// Applies `verdict` to all deliveries in the batch, and removes the deliveries that this consumer no longer holds.
    pub(super) async fn settle(&mut self, verdict: Verdict) -> Result<()> {
        let Some(first) = self.deliveries.front() else { return Ok(()) };
        let ids: Vec<_> = self.deliveries.iter().map(Delivery::id).collect();
        let late = first.group.settle(ids, verdict).await?;
        self.deliveries.retain(|delivery| !late.contains(&delivery.id()));
        Ok(())
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        let Some(first) = self.deliveries.front() else { return };
        let group = first.group.clone();
        let ids: Vec<_> = self.deliveries.iter().map(Delivery::id).collect();

        // A blocking client drops its consumers outside any runtime, so fall back to the saved handle. If the release
        // fails, the messages are redelivered after their visibility timeout.
        if let Some(runtime) = runtime::Handle::try_current().ok().or(self.runtime.take()) {
            let release = async move { group.settle(ids, Verdict::Release).await.map(drop) };
            first.group.topic.client().backend.releases().spawn(&runtime, release);
        }
    }
}

/// A handle for claiming (leasing) messages from all partitions of a topic as one consumer, created by
/// [`Consume::claims`].
///
/// The handle doesn't buffer messages. Each claim returns all its deliveries to the caller, who must then acknowledge,
/// fail or release them, or [keep](Delivery::keep) their leases alive.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
/// # use {kv_client::topics::TopicOptions, std::time::Duration};
/// # let jobs = kv_client::testing::MemoryKv::new().client().topic("jobs");
/// # jobs.create(TopicOptions::queue()).await?;
/// let mut claims = jobs.consume("workers").claims().await?;
/// jobs.publish_batch(["a", "b", "c"]).await?;
/// assert_eq!(claims.claim(2, Duration::from_secs(1)).await?.len(), 2);
/// assert_eq!(claims.claim(2, Duration::ZERO).await?.len(), 1);
/// # Ok(()) }
/// ```
pub struct Claims {
    claimer: Arc<Claimer>,
    pub(super) scheduler: PartitionScheduler,
    /// Number of messages that the consumer last asked for. Long-poll requests include this number, so that a
    /// partition's leader can wake just enough consumers to take the available messages.
    count: usize,
    /// The partition with a request for messages in flight, if any. It stays set if the caller cancels the request, so
    /// that the next call can queue the partition for reading again.
    claiming: Option<usize>,
    /// Number of consecutive requests for messages that came back empty, even though the partition reported having
    /// more.
    consecutive_empty_claims: u64,
}

impl BatchReader for Claims {
    type Batch = Batch;

    async fn read(&mut self) -> Result<Batch> {
        let number = self.scheduler.next().await?;
        self.claim_in(number, self.count).await
    }
}

impl Claims {
    /// Claims up to `count` messages (1 to 128) from one partition. Returns an empty batch if no message becomes
    /// available within `wait`. If the future is dropped, any messages that it claimed are released.
    ///
    /// # Errors
    /// Same as [`Consume::claim`]. After a [transient](crate::Error::may_pass) error, call this method again.
    pub async fn claim(&mut self, count: usize, wait: Duration) -> Result<Vec<Delivery>> {
        check_count(count)?;
        let end = self.claimer.group.topic.client().backend.call_deadline(Some(wait));

        // There is no time to wait for the leaders to report new messages, so poll the partitions.
        if wait < Duration::from_millis(1) {
            self.poll_partitions().await?;
        }
        self.claim_unless(count, until(end)).await
    }

    /// Claims up to `count` messages like [`Self::claim`], but waits until `stop` completes instead of for a fixed
    /// time. If a claim is in flight when `stop` completes, its messages are still returned.
    ///
    /// # Errors
    /// Same as [`Self::claim`].
    pub async fn claim_unless(&mut self, count: usize, stop: impl Future<Output = ()>) -> Result<Vec<Delivery>> {
        check_count(count)?;
        if let Some(number) = self.claiming.take() {
            self.scheduler.requeue(number);
        }

        let mut stop = pin!(stop);
        let mut is_stopped = false;
        let mut empty_claims = 0;
        loop {
            if empty_claims >= EMPTY_CLAIMS_MAX && (is_stopped || stop.as_mut().now_or_never().is_some()) {
                return Ok(Vec::new());
            }

            let number = match self.scheduler.next_ready() {
                Some(number) => number,
                None if is_stopped => return Ok(Vec::new()),
                None => tokio::select! {
                    biased;
                    () = &mut stop => {
                        is_stopped = true;
                        continue;
                    }
                    number = self.scheduler.next() => number?,
                },
            };

            let deliveries = self.claim_in(number, count).await?.take_all();
            if !deliveries.is_empty() {
                return Ok(deliveries);
            }
            empty_claims += 1;
        }
    }

    /// Joins the consumer group, and returns a handle for claiming its messages. The group is registered in all
    /// partitions up front, so that a queue topic retains every partition's messages for the group.
    pub(super) async fn join(consume: Consume) -> Result<Self> {
        let Consume { group, visibility, batch, bytes_max } = consume;
        check_count(batch)?;
        let claimer = Arc::new(Claimer {
            name: name_of(group.name())?,
            visibility: time_of("a visibility timeout", visibility)?,
            layout: group.topic.read_layout(None).await?,
            group,
            bytes_max,
            expected_message_bytes: AtomicUsize::new(0),
        });

        let mut claims = Self {
            claimer,
            scheduler: PartitionScheduler::default(),
            count: batch,
            claiming: None,
            consecutive_empty_claims: 0,
        };
        claims.poll_partitions().await?;
        Ok(claims)
    }

    /// Checks which partitions have messages for the consumer group, and rebuilds the scheduler that picks the next
    /// partition to read. The partitions are added in random order.
    async fn poll_partitions(&mut self) -> Result<()> {
        let Claimer { group, layout, .. } = &*self.claimer;
        let heads = try_join_all(layout.partitions.iter().map(|it| group.topic.head(it, layout.id))).await?;
        self.claimer.check_group(&heads)?;

        let mut numbers: Vec<_> = (0..heads.len()).collect();
        fastrand::shuffle(&mut numbers);
        let found = try_join_all(numbers.iter().map(|number| self.claimer.join(*number, &heads[*number]))).await?;

        self.scheduler = PartitionScheduler::default();
        self.claiming = None;
        for (number, may_have_more) in numbers.into_iter().zip(found) {
            self.return_partition(number, may_have_more);
        }
        Ok(())
    }

    /// Claims (leases) up to `count` messages from partition `number`. The caller must have obtained that partition
    /// from [`Self::scheduler`].
    pub(super) async fn claim_in(&mut self, number: usize, count: usize) -> Result<Batch> {
        self.count = count;
        self.claiming = Some(number);
        if self.consecutive_empty_claims >= CLAIMS_WITHOUT_BACKOFF_MAX {
            sleep(CLAIM_BACKOFF).await;
        }

        // Run the claim in a task. If the caller cancels, the task finishes and drops the batch, which releases the
        // messages.
        let releases = self.claimer.group.topic.client().backend.releases();
        let claimed =
            releases.shield(self.claimer.clone().claim(number, count)).await.map_err(|_| runtime_stopped_error())?;
        let is_empty_claim = matches!(&claimed, Ok((batch, true)) if batch.deliveries.is_empty());
        self.consecutive_empty_claims = if is_empty_claim { self.consecutive_empty_claims + 1 } else { 0 };

        // A failed partition also goes back to waiting, so that a shard without a leader doesn't block the other
        // partitions.
        self.claiming = None;
        self.return_partition(number, matches!(claimed, Ok((_, true))));
        Ok(claimed?.0)
    }

    fn return_partition(&mut self, number: usize, may_have_more: bool) {
        let Claimer { group, name, layout, .. } = &*self.claimer;
        if may_have_more {
            self.scheduler.requeue(number);
        } else {
            let awaited = Awaited::Claimable(name.clone());
            self.scheduler.wait(&group.topic, layout, number, awaited, self.count as u32, None);
        }
    }
}

impl fmt::Debug for Claims {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Claims").field("group", &self.claimer.group.name()).finish_non_exhaustive()
    }
}

fn check_count(count: usize) -> Result<()> {
    if !(1..=BATCH_MAX).contains(&count) {
        return Err(invalid(format!("a consumer can claim 1 to {BATCH_MAX} messages at once")));
    }
    Ok(())
}

/// Sleeps until `end`. Unlike a timer, the future is ready on its first poll if `end` has already passed.
pub(super) async fn until(end: Instant) {
    if Instant::now() < end {
        sleep_until(end).await;
    }
}

struct Claimer {
    group: Group,
    name: Name,
    layout: Arc<Layout>,
    visibility: Ttl,
    bytes_max: usize,
    /// Estimated size of a message in bytes, used to decide how many messages to read concurrently. It is 0 until a
    /// size is known.
    expected_message_bytes: AtomicUsize,
}

/// Tracks the progress of fetching the messages that a consumer has claimed. The claim itself only returns their
/// offsets.
struct ClaimRead {
    batch: Batch,
    bytes: usize,
    /// The deliveries that the consumer claimed, but whose messages no longer existed when it fetched them.
    gone: Vec<DeliveryId>,
    unread: VecDeque<(DeliveryId, u32)>,
}

impl Claimer {
    fn action(&self, count: usize) -> TopicAction {
        TopicAction::Claim { group: self.name.clone(), count: count as u32, visibility: self.visibility }
    }

    /// Rejects the consumer group if the topic is a queue that has only other groups. A misspelt group would run every
    /// job a second time, and the queue would then retain all later messages for it.
    ///
    /// One partition that lists the group is enough, because another client may be in the middle of adding it.
    fn check_group(&self, heads: &[Head]) -> Result<()> {
        let is_known = heads.iter().any(|head| head.groups.contains(&self.name));
        let queue_with_groups = heads.iter().find(|head| head.limits.is_queue && !head.groups.is_empty());
        let (false, Some(head)) = (is_known, queue_with_groups) else { return Ok(()) };

        let (topic, group) = (self.group.topic.name(), &self.name);
        let others = Vec::from_iter(head.groups.iter().map(Name::as_str)).join(", ");
        let message = format!(
            "the queue {topic} has no group {group}, only {others}; correct the name, or add a group that also \
             receives every job with `kv topic add-group {topic} --group {group}`"
        );
        Err(Error::not_applied(ErrorKind::NotFound, message))
    }

    /// Registers the consumer group in partition `number` if that partition's `head` doesn't list it yet. Returns
    /// whether the partition may have messages to claim.
    async fn join(&self, number: usize, head: &Head) -> Result<bool> {
        let topic = &self.group.topic;
        let partition = &self.layout.partitions[number];
        if !head.groups.contains(&self.name) {
            topic.run(partition, self.layout.id, self.action(0)).await?;
        }

        let average = head.bytes.checked_div(head.stored.count()).unwrap_or(0);
        self.expected_message_bytes.fetch_max(average.try_into().unwrap_or(usize::MAX), Ordering::Relaxed);

        let group = topic.read_group(partition, &self.name).await?;
        if !group.pending.is_empty() || head.stored.count_from(group.next) > 0 {
            return Ok(true);
        }

        // Due retries may be queued behind retries whose messages were deleted. Also, the head record may not list all
        // stored messages.
        let extra = topic.extra(partition, self.layout.id).await?;
        let has_returns = extra.group(&self.name).is_some_and(|group| group.returns.count() > 0);
        Ok(has_returns || (extra.parked.count > 0 && group.next < head.next))
    }

    /// Claims (leases) up to `count` messages from partition `number`, and fetches their contents. Returns the
    /// deliveries and whether the partition has more messages.
    async fn claim(self: Arc<Self>, number: usize, count: usize) -> Result<(Batch, bool)> {
        let batch = Batch::empty();
        let partition = &self.layout.partitions[number];
        let result = self.group.topic.run(partition, self.layout.id, self.action(count)).await?;
        let TopicResult::Claimed(claimed) = result else { return Err(unexpected_result()) };

        let id =
            |offset| DeliveryId { topic_id: self.layout.id, partition: number as u32, offset, token: claimed.token };
        let unread = claimed.deliveries.iter().map(|&(offset, attempts)| (id(offset), attempts)).collect();
        let mut reading = ClaimRead { batch, bytes: 0, gone: Vec::new(), unread };
        let read = self.read(number, &claimed, &mut reading).await;

        let ClaimRead { batch, gone, unread, .. } = reading;
        let has_more = claimed.has_more || !unread.is_empty();
        let _or_at_their_next_claim = self.group.settle(gone, Verdict::Done).await;
        let unread: Vec<_> = unread.into_iter().map(|(id, _)| id).collect();
        let released = self.group.settle(unread, Verdict::Release).await;

        match read {
            Err(error) if batch.deliveries.is_empty() => {
                Err(error.with_outcome(released.map_or(Outcome::Unknown, |_| Outcome::NotApplied)))
            }
            _ => Ok((batch, has_more)),
        }
    }

    /// Fetches the claimed messages until the batch reaches its size limit. Each round only requests as many messages
    /// as are expected to fit, to avoid wasted reads.
    async fn read(&self, number: usize, claimed: &Claimed, reading: &mut ClaimRead) -> Result<()> {
        let partition = &self.layout.partitions[number];
        let visibility = Duration::from_millis(self.visibility.millis());
        while !reading.unread.is_empty() {
            let usual_bytes = Some(self.expected_message_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0);
            let fitting = self.bytes_max.saturating_sub(reading.bytes) / usual_bytes.unwrap_or(VALUE_BYTES_MAX);
            let round = reading.unread.iter().take(fitting.clamp(1, CONCURRENT_READS_MAX));
            let keys: Vec<_> = round.map(|(id, _)| partition.message(id.offset)).collect();
            let entries = join_all(keys.iter().map(|key| self.group.topic.read(key, None))).await;

            let longest = entries.iter().flatten().flatten().map(|entry| entry.value.as_bytes().len()).max();
            self.expected_message_bytes.store(longest.or(usual_bytes).unwrap_or(0), Ordering::Relaxed);

            for entry in entries {
                let entry = entry?;
                reading.bytes += entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
                if reading.bytes > self.bytes_max && !reading.batch.deliveries.is_empty() {
                    return Ok(());
                }

                let (id, attempts) = reading.unread.pop_front().expect("a round reads only unread messages");
                match entry {
                    Some(entry) if entry.revision < claimed.revision => {
                        let message = Message::of(partition, id.offset, &entry);
                        let group = self.group.clone();
                        let delivery = Delivery::new(message, attempts, id, group, visibility, reading.batch.since);
                        reading.batch.deliveries.push_back(delivery);
                    }
                    // The topic was recreated or restored after the claim.
                    Some(_) => {}
                    None => reading.gone.push(id),
                }
            }
        }
        Ok(())
    }
}
