//! Consumers, which deliver [claimed](super::claims) messages to the application.
//!
//! Messages are only claimed when the application requests them, so a busy consumer doesn't withhold messages from an
//! idle one.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use tokio::time::Instant;

use super::{
    Delivery, Group, Topic, Verdict,
    claims::{Batch, Claims, until},
    scheduler::{BatchReader, RETRY_DELAY, runtime_stopped_error},
};
use crate::{api::operations::Call, model::error::Result};

/// The default visibility timeout: how long a delivered message is hidden from other consumers. Override it with
/// [`Consume::visibility`].
pub const VISIBILITY_DEFAULT: Duration = Duration::from_secs(30);
const BYTES_DEFAULT: usize = 16 * 1024 * 1024;

/// A builder for a consumer, created by [`Topic::consume`].
#[derive(Clone, Debug)]
#[must_use = "nothing is consumed until it is awaited"]
pub struct Consume {
    pub(super) group: Group,
    pub(super) visibility: Duration,
    pub(super) batch: usize,
    pub(super) bytes_max: usize,
}

impl Topic {
    /// Joins a consumer group. The topic's messages are divided among the group's consumers. A new group starts at the
    /// oldest stored message.
    ///
    /// An unknown group is created, unless the topic is a queue that already has groups. Add another group to a queue
    /// with [`Group::add`], or list it in the options of [`Self::create_if_absent`].
    ///
    /// # Errors
    /// Fails with `NotFound` if the topic doesn't exist or is a queue that has only other groups, or `Invalid` if the
    /// topic already has 32 other groups.
    pub fn consume(&self, group: impl AsRef<str>) -> Consume {
        Consume { group: self.group(group), visibility: VISIBILITY_DEFAULT, batch: 1, bytes_max: BYTES_DEFAULT }
    }
}

impl Consume {
    /// Sets the visibility timeout, after which an unacknowledged message is redelivered to another consumer.
    pub fn visibility(self, visibility: Duration) -> Self {
        Self { visibility, ..self }
    }

    /// Sets the maximum number of messages per claim, from 1 to 128. The visibility timeout of the whole batch starts
    /// at the claim. A [`Consumer`] extends it for messages that it hasn't yielded yet.
    pub fn batch(self, batch: usize) -> Self {
        Self { batch, ..self }
    }

    /// Sets the maximum size of a batch in bytes (16 MiB by default). The first message is always included, even if it
    /// exceeds the limit.
    pub fn max_bytes(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Claims a single batch without creating a [`Consumer`]. Returns an empty batch if no message becomes available
    /// within `wait`. If the future is dropped, any messages that it claimed are released.
    ///
    /// # Errors
    /// Same as [`Topic::consume`]. The messages of a failed claim are redelivered after their visibility timeout.
    pub async fn claim(self, wait: Duration) -> Result<Vec<Delivery>> {
        let end = self.group.topic.client().backend.call_deadline(Some(wait));
        let count = self.batch;
        let mut claims = Claims::join(self).await?;
        claims.claim_unless(count, until(end)).await
    }

    /// Joins the group and returns a handle that takes the batch size per claim. This suits a consumer whose capacity
    /// varies over time.
    ///
    /// # Errors
    /// Same as [`Topic::consume`].
    pub async fn claims(self) -> Result<Claims> {
        Claims::join(self).await
    }
}

impl IntoFuture for Consume {
    type Output = Result<Consumer>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async {
            let visibility = self.visibility;
            let batches = Claims::join(self).await?.into_stream();
            Ok(Consumer { batches, visibility, unread: Batch::empty(), extension: None })
        })
    }
}

/// A [`Stream`] of the messages delivered to one consumer, created by [`Topic::consume`].
///
/// The stream continues after a [transient](crate::Error::may_pass) error, such as a long outage. It terminates after
/// any other error, for example if the topic is deleted. Dropping it releases the messages that were claimed but not
/// yet yielded.
#[must_use = "nothing is consumed until the stream is read"]
pub struct Consumer {
    batches: BoxStream<'static, Result<Batch>>,
    visibility: Duration,
    unread: Batch,
    /// The in-flight request that extends the visibility timeout of the buffered deliveries, which the application
    /// hasn't read yet. The future owns those deliveries until it completes.
    extension: Option<BoxFuture<'static, ExtensionResult>>,
}

/// The result of extending the visibility timeout of a batch of deliveries: the batch, and either the time at which the
/// request completed or its error.
type ExtensionResult = (Batch, Result<Instant>);

impl Consumer {
    /// Waits for the next delivery. A returned delivery has at least about half of its visibility timeout left. This is
    /// cancel safe: no delivery is lost if the future is dropped.
    pub async fn next(&mut self) -> Option<Result<Delivery>> {
        StreamExt::next(self).await
    }

    /// Waits for the next delivery, and returns it together with the rest of its batch. All deliveries in a batch come
    /// from one partition, so [`Group::settle`] can acknowledge them in one request.
    pub async fn next_batch(&mut self) -> Option<Result<Vec<Delivery>>> {
        Some(self.next().await?.map(|first| [first].into_iter().chain(self.unread.take_all()).collect()))
    }

    /// Releases the messages that were claimed but not yet yielded, and waits for the release to complete. Dropping the
    /// consumer releases them in a background task instead, which [`Client::close`](crate::Client::close) waits for.
    ///
    /// # Errors
    /// Fails with the same errors as a put. The messages are then redelivered after their visibility timeout.
    pub async fn close(mut self) -> Result<()> {
        if let Some(extension) = self.extension.take() {
            self.unread = extension.await.0;
        }
        self.unread.settle(Verdict::Release).await?;
        self.unread.deliveries.clear();
        Ok(())
    }

    /// Starts extending the visibility timeout of the buffered deliveries that the application hasn't read yet. This
    /// may come too late for some messages, which have then been redelivered to other consumers.
    fn extend_unread(&mut self) {
        let Some(first) = self.unread.deliveries.front() else { return };
        let releases = first.group.topic.client().backend.releases().clone();
        let mut batch = std::mem::replace(&mut self.unread, Batch::empty());
        let verdict = Verdict::Extend(self.visibility);

        // Run the extension in a task, like a claim, so that the batch is released if the caller cancels.
        let task = releases.shield(async move {
            let sent = Instant::now();
            let extended = batch.settle(verdict).await.inspect(|()| batch.since = sent);
            (batch, extended.map(|()| Instant::now()))
        });
        self.extension =
            Some(task.map(|joined| joined.unwrap_or_else(|_| (Batch::empty(), Err(runtime_stopped_error())))).boxed());
    }
}

impl Stream for Consumer {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // The visibility timeout may be shorter than a request takes, so a batch that was just extended always counts
        // as fresh.
        let mut is_extended = false;
        loop {
            if let Some(extension) = &mut self.extension {
                let (batch, extended) = ready!(extension.poll_unpin(context));
                self.extension = None;
                self.unread = batch;
                is_extended = extended.as_ref().is_ok_and(|ended| ended.elapsed() < RETRY_DELAY);
                if let Err(error) = extended {
                    // After a permanent error, drop the deliveries. The next claim hits the same error and terminates
                    // the stream.
                    self.unread.deliveries.retain(|_| error.may_pass());
                    return Poll::Ready(Some(Err(error)));
                }
            }

            if self.unread.deliveries.is_empty() {
                let Some(batch) = ready!(self.batches.poll_next_unpin(context)) else { return Poll::Ready(None) };
                self.unread = batch?;
                is_extended = false;
            } else if is_extended || self.unread.since.elapsed() < self.visibility / 2 {
                return Poll::Ready(self.unread.deliveries.pop_front().map(Ok));
            } else {
                self.extend_unread();
            }
        }
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").finish_non_exhaustive()
    }
}
