//! Listing of delayed messages that are not due yet.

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

/// A delayed message that is not due yet, and therefore has no offset.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DelayedMessage {
    /// The message's zero-based partition number.
    pub partition: u32,
    /// The key that determined the message's partition, if it has one.
    pub key: Option<Bytes>,
    /// The message payload.
    pub value: Bytes,
    /// The time remaining until the message is due, rounded down.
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
    /// Lists the topic's delayed messages, ordered by partition and then by publish order.
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist.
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

/// A [`Stream`] of a topic's delayed messages, created by [`Topic::delayed`].
///
/// After an error, the stream skips the rest of that partition and continues with the next one.
#[must_use = "nothing is read until the stream is"]
pub struct DelayedMessages(BoxStream<'static, Result<DelayedMessage>>);

impl DelayedMessages {
    /// Returns the next delayed message, or `None` at the end of the stream.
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
