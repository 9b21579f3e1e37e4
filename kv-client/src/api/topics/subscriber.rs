//! Subscribers. A subscriber reads a partition's head record, then fetches the next messages, and long-polls when there
//! are none. The cluster stores no state for subscribers.
//!
//! Invariant: a batch is only yielded after a later read confirms that the topic id and the last received message are
//! unchanged. This lets a subscriber detect that offsets were reused after a deletion, a restore or a recovery. If
//! the messages arrive in the response to a long-poll request, the leader already made both checks on the state that it
//! read them from.

use std::{
    collections::VecDeque,
    fmt,
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::SystemTime,
};

use futures_util::{
    Stream, StreamExt, TryStreamExt,
    future::try_join,
    stream::{self, BoxStream},
};
use kv_core::{
    scan::PAGE_ENTRIES_MAX,
    topic::{Awaited, Cursor, Extra, Head, Partition},
    types::{Entry, Value},
};
use kv_proto::convert::message_from_value;
use tokio::time::Instant;

use super::{
    BATCH_MAX, CONCURRENT_HEADS_MAX, CONCURRENT_READS_MAX, Message, Position, Start, Topic, invalid,
    lifecycle::Layout,
    message::date_of,
    scheduler::{BatchReader, PartitionScheduler},
};
use crate::{
    api::operations::{Call, scan::FAST_ROUND},
    model::error::{Error, ErrorKind, Result},
};

/// Target size of a subscriber's batch in bytes. The number of messages to fetch is estimated from the partition's
/// average message size, and fetching stops early if the batch reaches twice the target.
const BATCH_BYTES: u64 = 1024 * 1024;

/// A builder for a subscriber, created by [`Topic::subscribe`].
#[derive(Clone, Debug)]
#[must_use = "nothing is read until it is awaited"]
pub struct Subscribe {
    topic: Topic,
    start: Start,
}

/// An item yielded by a [`Subscriber`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// The next message from one of the topic's partitions.
    Message(Message),
    /// The subscriber skipped messages that no longer exist. They expired, were dropped because the topic reached a
    /// limit, or were deleted from a queue after all consumer groups had finished with them.
    Dropped {
        /// The partition that the missing messages belonged to.
        partition: u32,
        /// Number of messages that were skipped.
        count: u64,
    },
}

impl Topic {
    /// Subscribes to all messages published from now on. Each message is received once, in order within its partition.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist, or `HistoryLost` if the start position predates a deletion or
    /// restore of the topic, or follows messages that a recovery lost.
    pub fn subscribe(&self) -> Subscribe {
        Subscribe { topic: self.clone(), start: Start::Now }
    }
}

impl Subscribe {
    /// Sets where the subscriber starts: at [`Start::Oldest`], an offset, a time, the last N messages, or a saved
    /// [`Position`].
    pub fn from(self, start: impl Into<Start>) -> Self {
        Self { start: start.into(), ..self }
    }

    async fn begin(self) -> Result<Subscriber> {
        let layout = self.topic.read_layout(None).await?;
        let topic = self.topic;
        let count = layout.partitions.len();
        let topic_id = layout.id;
        let cursors = match &self.start {
            Start::At(position) if position.topic_id != topic_id => return Err(history_lost(&topic)),
            Start::At(position) if position.cursors.len() != count => {
                return Err(invalid("the position is truncated; give its whole text"));
            }
            Start::At(position) => position.cursors.clone(),
            Start::Oldest | Start::Now | Start::Offset(_) | Start::Time(_) | Start::Last(_) => {
                vec![Cursor::default(); count]
            }
        };
        let mut reads =
            PartitionReader { topic, layout, cursors, scheduler: PartitionScheduler::default(), count_max: BATCH_MAX };
        let starts: Vec<_> = (0..count).map(|number| reads.start_in(number, &self.start)).collect();
        let starts: Vec<_> = stream::iter(starts).buffered(CONCURRENT_HEADS_MAX).try_collect().await?;
        let end = starts.iter().map(|(_, stored)| stored.end).max().unwrap_or(0);
        if matches!(self.start, Start::Offset(offset) if offset > end) {
            return Err(invalid(format!("no partition has reached that offset; the highest next one is {end}")));
        }

        let mut stored_at_start = Vec::with_capacity(count);
        for (number, (cursor, stored)) in starts.into_iter().enumerate() {
            stored_at_start.push(stored);
            reads.cursors[number] = cursor;
            reads.scheduler.requeue(number);
        }

        let position = Position { topic_id, cursors: reads.cursors.clone() };
        Ok(Subscriber { batches: reads.into_stream(), read: VecDeque::new(), position, stored_at_start })
    }
}

impl IntoFuture for Subscribe {
    type Output = Result<Subscriber>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.begin())
    }
}

struct PartitionReader {
    topic: Topic,
    layout: Arc<Layout>,
    cursors: Vec<Cursor>,
    scheduler: PartitionScheduler,
    /// Maximum number of messages in the next batch. As with a scan's read-ahead, it only grows while batches are fast,
    /// so that they keep meeting their deadline under a user's rate limit.
    count_max: usize,
}

/// The offsets of the next stored messages in a partition.
struct StoredOffsets {
    offsets: Vec<u64>,
    /// Number of stored messages that the partition's main metadata record (`Head`) doesn't list, such as messages that
    /// are waiting for a retry. This is 0 if the count wasn't fetched.
    outside_head: u64,
}

/// An item for a subscriber to yield, and the subscriber's position in the partition once it has yielded that item.
type Item = (Received, Cursor);

impl BatchReader for PartitionReader {
    type Batch = Vec<Item>;

    async fn read(&mut self) -> Result<Vec<Item>> {
        let number = self.scheduler.next().await?;
        let began = Instant::now();
        let batch = match self.scheduler.take_prefetched(number) {
            Some(messages) => Ok(self.batch_of(number, &messages)),
            None => self.batch(number).await,
        };
        let fast_count =
            batch.as_ref().ok().filter(|_| began.elapsed() < FAST_ROUND).map_or(0, |(items, _)| items.len());
        self.count_max = (2 * fast_count).clamp(BATCH_MAX, PAGE_ENTRIES_MAX);

        if let Some((_, cursor)) = batch.as_ref().ok().and_then(|(items, _)| items.last()) {
            self.cursors[number] = *cursor;
        }
        let Cursor { next, last_hash } = self.cursors[number];
        if batch.as_ref().is_ok_and(|(_, end)| next < *end) {
            self.scheduler.requeue(number);
        } else {
            // A leader accepts any preceding message for a hash of 0. Send 1 instead, so that it returns no messages if
            // the deleted message's offset was reused.
            let last_hash = Some(last_hash.max(1));
            self.scheduler.wait(&self.topic, &self.layout, number, Awaited::Offset(next), 1, last_hash);
        }
        Ok(batch?.0)
    }
}

impl PartitionReader {
    /// Resolves `start` to a read position in partition `number`. Also returns the partition's range of stored offsets,
    /// according to its metadata.
    async fn start_in(&self, number: usize, start: &Start) -> Result<(Cursor, Range<u64>)> {
        let head = self.checked_head(number).await?;
        let stored = head.stored.first().unwrap_or(head.next).min(head.next)..head.next;
        let next = match *start {
            Start::Oldest | Start::At(_) => return Ok((self.cursors[number], stored)),
            Start::Now => head.next,
            Start::Offset(offset) => offset.min(head.next),
            Start::Time(time) => self.first_since(&self.layout.partitions[number], &head, time).await?,
            Start::Last(count) => self.topic.first_of_last(&self.layout.partitions[number], &head, count).await?,
        };
        Ok((self.cursor_before(number, next).await?, stored))
    }

    /// Returns a cursor from which a subscriber reads partition `number` starting at offset `next`. If the preceding
    /// message still exists, the cursor includes its hash, to detect later whether the partition's messages were
    /// replaced.
    async fn cursor_before(&self, number: usize, next: u64) -> Result<Cursor> {
        let Some(last) = next.checked_sub(1) else { return Ok(Cursor::default()) };
        let message = self.topic.read(&self.layout.partitions[number].message(last), None).await?;
        Ok(message.map_or(Cursor { next, last_hash: 0 }, |message| Cursor::behind(last, &message)))
    }

    /// Returns the offset of the first stored message with a timestamp at or after `time`.
    async fn first_since(&self, partition: &Partition, head: &Head, time: SystemTime) -> Result<u64> {
        let mut first = self.bisect(partition, head, time).await?;
        let timers = self.topic.extra(partition, self.layout.id).await?.timers_created_max();
        if timers == 0 || first == 0 {
            return Ok(first);
        }

        // A delayed message that fired late, for example after an outage, has an earlier timestamp than the messages
        // before it. Only an older message that wasn't delayed proves that all messages before it are older too.
        // Delayed messages aren't marked, but once we have seen more older messages than there were timers, at least
        // one of them wasn't delayed.
        let mut earlier = self.topic.scan(partition, 0..first).reverse().stream();
        let mut older = 0;
        while older <= timers
            && let Some(entry) = earlier.try_next().await?
        {
            let Some((_, offset)) = Partition::of_message(&entry.key) else { continue };
            if date_of(message_from_value(&entry.value).time_ms) < Some(time) {
                older += 1;
            } else {
                first = offset;
            }
        }
        Ok(first)
    }

    /// Returns the offset of the first stored message with a timestamp at or after `time`, using binary search.
    ///
    /// Assumes that the partition's metadata (`head`) lists all stored messages, and that their timestamps ascend. A
    /// message that was deleted or has no timestamp is treated as older than `time`.
    async fn bisect(&self, partition: &Partition, head: &Head, time: SystemTime) -> Result<u64> {
        let mut open = 0..head.next;
        while !open.is_empty() {
            let middle = open.start.midpoint(open.end);
            let Some(offset) = head.stored.from(middle).next().filter(|offset| open.contains(offset)) else {
                open.end = middle;
                continue;
            };

            let entry = self.topic.read(&partition.message(offset), None).await?;
            if entry.and_then(|entry| Message::of(partition, offset, &entry).time) < Some(time) {
                open.start = offset + 1;
            } else {
                open.end = middle;
            }
        }
        Ok(head.stored.from(open.start).next().unwrap_or(head.next))
    }

    /// Returns the offsets of up to `count` stored messages, starting at offset `next`.
    async fn stored_from(&self, partition: &Partition, head: &Head, next: u64, count: usize) -> Result<StoredOffsets> {
        let named: Vec<_> = head.stored.from(next).take(count).collect();
        let has_gap = !named.iter().copied().eq((next..head.next).take(count));
        let extra = if has_gap { self.topic.extra(partition, self.layout.id).await? } else { Extra::default() };
        if extra.timers_created_max() == 0 {
            return Ok(StoredOffsets { offsets: named, outside_head: 0 });
        }

        // The gaps may contain messages that are waiting for retries. Their offsets can move between the head and other
        // records while we read those, but their keys are stable, so scan the keys.
        let mut entries = self.topic.scan(partition, next..head.next).keys_only().stream();
        let mut offsets = Vec::new();
        while offsets.len() < count
            && let Some(entry) = entries.try_next().await?
        {
            offsets.extend(Partition::of_message(&entry.key).map(|(_, offset)| offset));
        }
        Ok(StoredOffsets { offsets, outside_head: extra.parked.count })
    }

    /// Reads the next batch of items from partition `number`. Also returns the partition's end offset.
    async fn batch(&self, number: usize) -> Result<(Vec<Item>, u64)> {
        let topic = &self.topic;
        let partition = &self.layout.partitions[number];
        let mut next = self.cursors[number].next;
        let head = topic.head(partition, self.layout.id).await?;

        // A long backlog without gaps is read with a scan, which is far cheaper than a get for each message. A
        // subscriber inside a node never scans, because the node only limits the memory of its gets.
        let read_ahead_bytes = topic.client().backend.read_ahead_bytes();
        let is_long = head.stored.from(next).nth(self.count_max) == Some(next.saturating_add(self.count_max as u64));
        let count_max = if is_long && read_ahead_bytes == u64::MAX { self.count_max } else { BATCH_MAX };

        // The average message size determines how many messages fit in a batch. One extra offset shows where the next
        // batch starts.
        let stored = self.stored_from(partition, &head, next, count_max + 1).await?;
        let average = head.bytes / (head.stored.count() + stored.outside_head).max(1);
        let batch_bytes = read_ahead_bytes.clamp(1, BATCH_BYTES);
        let count = (batch_bytes / average.max(1)).clamp(1, count_max as u64);
        let mut entries = if count > BATCH_MAX as u64 {
            // The scan omits missing messages, so a final item without an entry marks the end of the batch.
            let messages = topic.scan(partition, next..next + count).stream().try_filter_map(async |found| {
                let entry = Entry { revision: found.revision, value: Value::new(found.value)? };
                Ok(Partition::of_message(&found.key).map(|(_, offset)| (offset, Some(entry))))
            });
            messages.chain(stream::iter([Ok((next + count - 1, None))])).boxed()
        } else {
            let offsets: Vec<_> = stored.offsets.iter().copied().take(count as usize).collect();
            let read = |offset| async move { Ok((offset, topic.read(&partition.message(offset), None).await?)) };
            stream::iter(offsets).map(read).buffered(CONCURRENT_READS_MAX).boxed()
        };
        let mut items = Vec::new();

        let dropped = |from: u64, next: u64| {
            (from < next).then(|| {
                (Received::Dropped { partition: number as u32, count: next - from }, Cursor { next, last_hash: 0 })
            })
        };

        let mut bytes = 0;
        let mut unread = next;
        while bytes < 2 * batch_bytes
            && let Some((offset, entry)) = entries.try_next().await?
        {
            unread = offset + 1;
            let Some(entry) = entry else { continue };
            items.extend(dropped(next, offset));
            items.push(item_of(partition, offset, &entry));
            next = unread;
            bytes += entry.value.as_bytes().len() as u64;
        }
        drop(entries);

        items.extend(dropped(next, stored.offsets.into_iter().find(|offset| *offset >= unread).unwrap_or(head.next)));
        Ok((items, self.checked_head(number).await?.next))
    }

    /// Builds a batch from the messages that arrived in the response to a long-poll request. Also returns the offset
    /// after the last message.
    fn batch_of(&self, number: usize, messages: &[Entry]) -> (Vec<Item>, u64) {
        let partition = &self.layout.partitions[number];
        let next = self.cursors[number].next;
        let end = next + messages.len() as u64;
        let items = (next..end).zip(messages).map(|(offset, entry)| item_of(partition, offset, entry));
        (items.collect(), end)
    }

    /// Reads the metadata of partition `number`, and checks that the subscriber's read position is still valid there.
    /// Fails with `HistoryLost` if it isn't, for example because a restore replaced the partition's messages.
    async fn checked_head(&self, number: usize) -> Result<Head> {
        let partition = &self.layout.partitions[number];
        let cursor = self.cursors[number];
        let last = async {
            let Some(offset) = cursor.last() else { return Ok(None) };
            self.topic.read(&partition.message(offset), None).await
        };
        let (head, last) = try_join(self.topic.head(partition, self.layout.id), last).await?;
        if cursor.fits(&head, last.as_ref()) { Ok(head) } else { Err(history_lost(&self.topic)) }
    }
}

fn item_of(partition: &Partition, offset: u64, entry: &Entry) -> Item {
    (Received::Message(Message::of(partition, offset, entry)), Cursor::behind(offset, entry))
}

fn history_lost(topic: &Topic) -> Error {
    let name = topic.name();
    let message = format!(
        "the position belongs to another topic, or {name} was restored, recovered or created anew since; subscribe \
         from the start, or from now"
    );
    Error::not_applied(ErrorKind::HistoryLost, message)
}

/// A [`Stream`] of a topic's messages, created by [`Topic::subscribe`].
///
/// The stream continues after a transient error, such as a long outage. It terminates after any other error, for
/// example if the topic is deleted.
#[must_use = "nothing is read until the stream is"]
pub struct Subscriber {
    batches: BoxStream<'static, Result<Vec<Item>>>,
    read: VecDeque<Item>,
    position: Position,
    stored_at_start: Vec<Range<u64>>,
}

impl Subscriber {
    /// Waits for the next item. This is cancel safe: no item is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Received>> {
        StreamExt::next(self).await
    }

    /// Returns the position just after the last item that the subscriber yielded.
    #[must_use]
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Returns each partition's offset range, from its first stored message to its end, as of the time the subscriber
    /// started.
    #[doc(hidden)] // Only for use by kv-server.
    #[must_use]
    pub fn stored_at_start(&self) -> &[Range<u64>] {
        &self.stored_at_start
    }
}

impl Stream for Subscriber {
    type Item = Result<Received>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.read.is_empty()
            && let Some(batch) = ready!(self.batches.poll_next_unpin(context))
        {
            self.read = batch?.into();
        }
        Poll::Ready(self.read.pop_front().map(|(item, cursor)| {
            let (Received::Message(Message { partition, .. }) | Received::Dropped { partition, .. }) = &item;
            self.position.cursors[*partition as usize] = cursor;
            Ok(item)
        }))
    }
}

impl fmt::Debug for Subscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscriber").field("position", &self.position).finish_non_exhaustive()
    }
}
