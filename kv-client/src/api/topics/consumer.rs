//! Consumers, which hand the messages of their [claims](super::claims) to the application.
//!
//! Nothing is claimed before the application asks for it, so a busy consumer hides no message from an idle one.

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
    scheduler::{BatchReader, RETRY_DELAY, ended},
};
use crate::{api::operations::Call, model::error::Result};

/// The time for which a delivery hides its message from other consumers, unless [`Consume::visibility`] sets another.
pub const VISIBILITY_DEFAULT: Duration = Duration::from_secs(30);
const BYTES_DEFAULT: usize = 16 * 1024 * 1024;

/// The start of a consumer; made by [`Topic::consume`].
#[derive(Clone, Debug)]
#[must_use = "nothing is consumed until it is awaited"]
pub struct Consume {
    pub(super) group: Group,
    pub(super) visibility: Duration,
    pub(super) batch: usize,
    pub(super) bytes_max: usize,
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

    /// Claims up to so many messages at once, 1 to 128. The visibility time of them all runs from the claim, and a
    /// [`Consumer`] extends it for those that it has not handed out yet.
    pub fn batch(self, batch: usize) -> Self {
        Self { batch, ..self }
    }

    /// Ends a batch before it has more bytes than this, 16 MiB by default. It has at least one message.
    pub fn max_bytes(self, bytes_max: usize) -> Self {
        Self { bytes_max, ..self }
    }

    /// Claims one batch without a [`Consumer`]. It is empty if no message comes within `wait`. If the future is dropped, the
    /// messages that it has claimed are given back.
    ///
    /// # Errors
    /// As [`Topic::consume`]. Messages of a failed claim come again after their visibility time.
    pub async fn claim(self, wait: Duration) -> Result<Vec<Delivery>> {
        let end = self.group.topic.client().backend.call_deadline(Some(wait));
        let count = self.batch;
        let mut claims = Claims::join(self).await?;
        claims.claim_unless(count, until(end)).await
    }

    /// Joins the group for claims of any size. That suits a consumer whose room for messages changes.
    ///
    /// # Errors
    /// As [`Topic::consume`].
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

/// The deliveries to one consumer, as a [`Stream`]; made by [`Topic::consume`].
///
/// It goes on after an error that [may pass](crate::Error::may_pass), such as a long outage. It ends after any other, as
/// when the topic is deleted. If it is dropped, it gives back the messages that it has claimed and not handed out.
#[must_use = "nothing is consumed until the stream is read"]
pub struct Consumer {
    batches: BoxStream<'static, Result<Batch>>,
    visibility: Duration,
    unread: Batch,
    /// It has the unread deliveries while their time is being extended.
    extension: Option<BoxFuture<'static, ExtensionResult>>,
}

/// A batch after an extension, and the moment at which that has succeeded.
type ExtensionResult = (Batch, Result<Instant>);

impl Consumer {
    /// Waits for the next delivery, which has at least about half of its visibility time left. None is lost if the
    /// future is dropped.
    pub async fn next(&mut self) -> Option<Result<Delivery>> {
        StreamExt::next(self).await
    }

    /// The same for all that one claim has brought. They are of one partition, and [`Group::settle`] takes them at once.
    pub async fn next_batch(&mut self) -> Option<Result<Vec<Delivery>>> {
        Some(self.next().await?.map(|first| [first].into_iter().chain(self.unread.take_all()).collect()))
    }

    /// Gives back the messages that it has not handed out, and waits for that. A drop does the same in a task, for
    /// which [`Client::close`](crate::Client::close) waits.
    ///
    /// # Errors
    /// As a put. The messages then come again after their visibility time.
    pub async fn close(mut self) -> Result<()> {
        if let Some(extension) = self.extension.take() {
            self.unread = extension.await.0;
        }
        self.unread.settle(Verdict::Release).await?;
        self.unread.deliveries.clear();
        Ok(())
    }

    /// Begins to extend the unread deliveries. The group may have given some of them to other consumers by now.
    fn extend_unread(&mut self) {
        let Some(first) = self.unread.deliveries.front() else { return };
        let releases = first.group.topic.client().backend.releases().clone();
        let mut batch = std::mem::replace(&mut self.unread, Batch::empty());
        let verdict = Verdict::Extend(self.visibility);

        // In a task, as a claim is.
        let task = releases.shield(async move {
            let sent = Instant::now();
            let extended = batch.settle(verdict).await.inspect(|()| batch.since = sent);
            (batch, extended.map(|()| Instant::now()))
        });
        self.extension = Some(task.map(|joined| joined.unwrap_or_else(|_| (Batch::empty(), Err(ended())))).boxed());
    }
}

impl Stream for Consumer {
    type Item = Result<Delivery>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // A visibility time may be shorter than a call takes. So an extension that has just ended always counts.
        let mut is_extended = false;
        loop {
            if let Some(extension) = &mut self.extension {
                let (batch, extended) = ready!(extension.poll_unpin(context));
                self.extension = None;
                self.unread = batch;
                is_extended = extended.as_ref().is_ok_and(|ended| ended.elapsed() < RETRY_DELAY);
                if let Err(error) = extended {
                    // After an error that can't pass, the next claim meets it too, and ends the stream.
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
