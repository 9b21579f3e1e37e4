//! A message that a consumer has, and the ways to end that delivery.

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

/// A [`Message`] that a consumer has for its visibility time. Unless it is acknowledged, it is delivered again.
///
/// Its calls fail with `Conflict` once it is settled, or has gone to another consumer.
#[derive(Clone, Debug)]
#[must_use = "a message that is not acknowledged is delivered again"]
pub struct Delivery {
    /// The number of the message's deliveries to this group, from 1.
    pub attempts: u32,
    message: Message,
    id: DeliveryId,
    pub(super) group: Group,
    lease: Arc<Lease>,
}

/// The consumer's hold on a message, which the clones of a delivery share.
#[derive(Debug)]
struct Lease {
    visibility: Duration,
    /// The visibility time has begun after this moment.
    since: Mutex<Instant>,
    /// Whether the application has begun to end the delivery. A worker must not take that for its loss.
    is_settling: AtomicBool,
}

impl Deref for Delivery {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.message
    }
}

impl Delivery {
    /// A delivery whose claim was sent at `since`.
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

    /// The same as the field `attempts`.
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
    /// An acknowledgement after the visibility time still counts, unless another claim has taken the message.
    ///
    /// # Errors
    /// `Conflict` if it comes too late; otherwise as a put.
    pub async fn ack(&self) -> Result<()> {
        self.end(Disposition::of(Verdict::Done)?).await
    }

    /// Reports a failed attempt, with its reason or as a [`Nack`]. The message comes again after the topic's backoff.
    /// After its last attempt it is dead, and [`Group::dead`] shows the reason.
    ///
    /// Among a group's retries, the one that has been due longest comes first. Due retries and new messages take turns.
    /// A message that waits for a retry stays stored for subscribers and other groups, including new ones. A topic that
    /// drops its oldest messages drops this one in its turn.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn fail(&self, nack: impl Into<Nack>) -> Result<()> {
        let nack = nack.into();
        self.end(self.group.disposition_for(&nack).await?).await
    }

    /// Gives the message back, for another attempt after this pause. After the last attempt it is dead at once.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn retry_after(&self, pause: Duration) -> Result<()> {
        self.end(Disposition::of(Verdict::RetryAfter(pause))?).await
    }

    /// Gives the message back untried, as before a stop. It is due at once, and this delivery counts as no attempt.
    ///
    /// The message comes before retries and new messages.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn release(&self) -> Result<()> {
        self.end(Disposition::of(Verdict::Release)?).await
    }

    /// Keeps the message for this time from now.
    ///
    /// # Errors
    /// As [`Self::ack`].
    pub async fn extend(&self, time: Duration) -> Result<()> {
        self.group.settle_batch(&[self.id], &Disposition::of(Verdict::Extend(time))?).await
    }

    /// Keeps the message for as long as this future is polled: it extends the visibility time after each third, and
    /// outlasts outages. It ends at the first extension after the delivery is settled, or has gone to another consumer.
    ///
    /// # Errors
    /// Only those that can't pass, such as `Denied`, or `NotFound` once the topic is deleted.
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

    /// Begins the visibility time anew, and tries until an outage is over. Returns false if it is too late.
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

    /// The time since its claim or its last renewal was sent.
    pub(super) fn age(&self) -> Duration {
        lock(&self.lease.since).elapsed()
    }

    /// Whether its visibility time is nearly over, as after an outage.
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

/// A negative acknowledgement: the reason of a failed attempt, and what becomes of the message.
///
/// [`Delivery::fail`] takes one, and the handler of a [worker](super::Work) may return one as its error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Nack {
    pub(super) reason: String,
    pub(super) pause: Option<Duration>,
    pub(super) is_final: bool,
}

impl Nack {
    /// A failure for this reason. If the message dies, its group keeps the first 200 bytes.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), pause: None, is_final: false }
    }

    /// Sets the pause before the next attempt, in place of the topic's backoff.
    pub fn retry_after(self, pause: Duration) -> Self {
        Self { pause: Some(pause), ..self }
    }

    /// Declares the message dead at once, since no further attempt can succeed. A cluster below level 4 refuses that,
    /// and a worker then reports an ordinary failure.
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
