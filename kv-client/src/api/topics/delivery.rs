//! A message delivered to a consumer, and the ways to acknowledge, fail, release or extend the delivery.

use std::{
    fmt,
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{DeliveryId, Group, Message, TopicPart, Verdict, group::Disposition, scheduler::RETRY_DELAY};
use crate::model::{
    error::{Error, ErrorKind, Result},
    poison::lock,
};

/// A [`Message`] leased to a consumer for the duration of a visibility timeout. The message is redelivered unless it is
/// acknowledged.
///
/// A delivery is *settled* once it is acknowledged, failed or released. Its methods fail with `Conflict` after that, or
/// after the message is redelivered to another consumer.
#[derive(Clone, Debug)]
#[must_use = "a message that is not acknowledged is delivered again"]
pub struct Delivery {
    /// Number of times the message was delivered to this group, including this delivery.
    pub attempts: u32,
    message: Message,
    id: DeliveryId,
    pub(super) group: Group,
    lease: Arc<Lease>,
}

/// A consumer's lease on a message, shared by all clones of a delivery.
#[derive(Debug)]
struct Lease {
    visibility: Duration,
    /// A lower bound on when the visibility timeout started: the time just before the claim or latest renewal was sent.
    since: Mutex<Instant>,
    /// Whether the application has started to acknowledge, fail or release the delivery, any of which ends the lease. A
    /// worker checks this flag to tell a deliberately ended lease from a lost one.
    is_settling: AtomicBool,
}

impl Deref for Delivery {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.message
    }
}

impl Delivery {
    /// Creates a delivery for a message whose claim was sent at `since`.
    pub(super) fn new(
        message: Message,
        attempts: u32,
        id: DeliveryId,
        group: Group,
        visibility: Duration,
        since: Instant,
    ) -> Self {
        let lease = Arc::new(Lease { visibility, since: Mutex::new(since), is_settling: AtomicBool::new(false) });
        Self { attempts, message, id, group, lease }
    }

    /// Returns how many times the message was delivered to this group, including this delivery. Equivalent to the
    /// `attempts` field.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Returns the delivery's id, which can be passed to [`Group::settle`].
    #[must_use]
    pub fn id(&self) -> DeliveryId {
        self.id
    }

    /// Acknowledges the message, settling it for this group. To write a result atomically with the acknowledgement, use
    /// [`Transaction::ack`](crate::Transaction::ack).
    ///
    /// An acknowledgement after the visibility timeout still succeeds, unless the message was claimed again in the
    /// meantime.
    ///
    /// # Errors
    /// Fails with `Conflict` if the acknowledgement is too late. Other errors are the same as for a put.
    pub async fn ack(&self) -> Result<()> {
        self.end(Disposition::of(Verdict::Done)?).await
    }

    /// Reports that processing failed, with either a reason string or a [`Nack`]. The message is redelivered after the
    /// topic's retry backoff. If this was its last attempt, the message is dead-lettered instead, and [`Group::dead`]
    /// reports the reason.
    ///
    /// Retries are delivered in the order in which they became due, alternating with new messages. While a message
    /// waits for its retry, subscribers and other groups can still read it, including groups created later. It can also
    /// still be dropped, if the topic drops its oldest messages when full.
    ///
    /// # Errors
    /// Same as [`Self::ack`].
    pub async fn fail(&self, nack: impl Into<Nack>) -> Result<()> {
        let nack = nack.into();
        self.end(Disposition::of_nack(&nack)?).await
    }

    /// Returns the message to the group for redelivery after `pause`. If this was its last attempt, the message becomes
    /// dead immediately.
    ///
    /// # Errors
    /// Same as [`Self::ack`].
    pub async fn retry_after(&self, pause: Duration) -> Result<()> {
        self.end(Disposition::of(Verdict::RetryAfter(pause))?).await
    }

    /// Returns the message to the group unprocessed, for example before shutting down. It is available again
    /// immediately, and this delivery doesn't count as an attempt.
    ///
    /// A released message is delivered before retries and new messages.
    ///
    /// # Errors
    /// Same as [`Self::ack`].
    pub async fn release(&self) -> Result<()> {
        self.end(Disposition::of(Verdict::Release)?).await
    }

    /// Resets the delivery's visibility timeout so that it expires `time` from now.
    ///
    /// # Errors
    /// Same as [`Self::ack`].
    pub async fn extend(&self, time: Duration) -> Result<()> {
        self.group.settle_batch(&[self.id], &Disposition::of(Verdict::Extend(time))?).await
    }

    /// Keeps the lease on the message alive for as long as this future is polled. The visibility timeout is renewed
    /// whenever a third of it has elapsed, and renewals are retried through outages.
    ///
    /// The future completes when a renewal finds that the lease has ended, because the message was acknowledged,
    /// failed, released or redelivered to another consumer.
    ///
    /// # Errors
    /// Only fails with permanent errors, such as `Denied`, or `NotFound` if the topic was deleted.
    pub async fn keep(&self) -> Result<()> {
        self.keep_and_report(&|error| tracing::warn!(%error, "a delivery could not be extended")).await
    }

    pub(super) async fn keep_and_report(&self, on_outage: &(impl Fn(&Error) + Sync)) -> Result<()> {
        loop {
            sleep((self.lease.visibility / 3).saturating_sub(self.age())).await;
            if !self.renew(on_outage).await? {
                return Ok(());
            }
        }
    }

    /// Restarts the visibility timeout, retrying after transient errors and reporting each to `on_outage`. Returns
    /// `false` if the delivery was already settled or lost.
    pub(super) async fn renew(&self, on_outage: &(impl Fn(&Error) + Sync)) -> Result<bool> {
        loop {
            let sent = Instant::now();
            match self.extend(self.lease.visibility).await {
                Ok(()) => {
                    *lock(&self.lease.since) = sent;
                    return Ok(true);
                }
                Err(error) if error.kind() == ErrorKind::Conflict => return Ok(false),
                Err(error) if error.may_pass() => on_outage(&error),
                Err(error) => return Err(error),
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the time since the delivery's claim or latest renewal was sent.
    pub(super) fn age(&self) -> Duration {
        lock(&self.lease.since).elapsed()
    }

    /// Returns whether the lease is about to expire: more than three quarters of the visibility timeout have elapsed,
    /// for example because of an outage. Returns `false` once the application has started to acknowledge, fail or
    /// release the delivery.
    pub(super) fn is_expiring(&self) -> bool {
        !self.is_settling() && self.age() > self.lease.visibility / 4 * 3
    }

    async fn end(&self, ending: Disposition) -> Result<()> {
        self.lease.is_settling.store(true, Ordering::Relaxed);
        self.group.settle_batch(&[self.id], &ending).await
    }

    pub(super) fn ack_part(&self) -> Result<TopicPart> {
        self.lease.is_settling.store(true, Ordering::Relaxed);
        self.group.command(&[self.id], &Disposition::of(Verdict::Done)?)
    }

    pub(super) fn is_settling(&self) -> bool {
        self.lease.is_settling.load(Ordering::Relaxed)
    }
}

/// A negative acknowledgement, which gives the reason an attempt failed and says how the message should be retried.
///
/// Pass it to [`Delivery::fail`], or return it as the error of a [worker](super::Work)'s handler.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Nack {
    pub(super) reason: String,
    pub(super) pause: Option<Duration>,
    pub(super) is_final: bool,
}

impl Nack {
    /// Creates a negative acknowledgement with the given reason. If the message is dead-lettered, the consumer group
    /// stores the first 200 bytes of the reason.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), pause: None, is_final: false }
    }

    /// Sets the delay before the message is redelivered, overriding the topic's retry backoff.
    pub fn retry_after(self, pause: Duration) -> Self {
        Self { pause: Some(pause), ..self }
    }

    /// Dead-letters the message immediately, for failures that no retry can fix.
    pub fn dead(self) -> Self {
        Self { is_final: true, ..self }
    }
}

impl From<&str> for Nack {
    fn from(reason: &str) -> Self {
        Self::new(reason)
    }
}

impl From<String> for Nack {
    fn from(reason: String) -> Self {
        Self::new(reason)
    }
}

impl fmt::Display for Nack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for Nack {}
