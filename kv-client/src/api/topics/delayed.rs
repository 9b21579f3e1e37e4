//! Lists the messages that wait for their delay.

use std::{
    fmt,
    future::ready,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_core::topic::Timer;
use kv_proto::convert::message_from_value;

use super::{Topic, retries::timer_of};
use crate::model::{
    error::Result,
    types::{Consistency, KeyEntry},
};

/// A message that is not due yet, and so has no offset.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayedMessage {
    /// Its partition, from 0.
    pub partition: u32,
    /// The key that chose its partition.
    pub key: Option<Bytes>,
    /// Its content.
    pub value: Bytes,
    /// The rest of its delay, rounded down.
    pub due_in: Duration,
}

impl DelayedMessage {
    fn of(partition: u32, topic_id: u64, entry: &KeyEntry) -> Option<Self> {
        let (_, Timer::Message(message)) = timer_of(entry, topic_id)? else { return None };
        let message = message_from_value(message.as_bytes());
        let key = Some(message.key).filter(|key| !key.is_empty());
        Some(Self { partition, key, value: message.value, due_in: entry.ttl.unwrap_or_default() })
    }
}

impl Topic {
    /// Its delayed messages, by partition, in the order in which they were published.
    ///
    /// # Errors
    /// `NotFound` without the topic.
    pub async fn delayed(&self) -> Result<DelayedMessages> {
        let layout = self.read_layout(None).await?;
        let topic_id = layout.id;

        let mut scans = Vec::new();
        for (number, partition) in (0..).zip(&layout.partitions) {
            let [timers, _] = partition.slot_prefixes();
            let entries = self.client().scan_prefix(timers.as_bytes()).consistency(Consistency::Linearizable).stream();
            scans.push(entries.try_filter_map(move |entry| ready(Ok(DelayedMessage::of(number, topic_id, &entry)))));
        }
        Ok(DelayedMessages(stream::iter(scans).flatten().boxed()))
    }
}

/// The delayed messages of a topic, as a [`Stream`]; made by [`Topic::delayed`].
///
/// An error takes the place of the rest of one partition.
#[must_use = "nothing is read until the stream is"]
pub struct DelayedMessages(BoxStream<'static, Result<DelayedMessage>>);

impl DelayedMessages {
    /// The next message; `None` after the last.
    pub async fn next(&mut self) -> Option<Result<DelayedMessage>> {
        self.0.next().await
    }
}

impl Stream for DelayedMessages {
    type Item = Result<DelayedMessage>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for DelayedMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DelayedMessages").finish_non_exhaustive()
    }
}
