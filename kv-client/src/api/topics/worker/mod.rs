//! A worker that runs a handler for each of a consumer group's messages, several at a time.
//!
//! The worker only claims messages for free slots, so a busy worker doesn't withhold messages from an idle one. [`job`]
//! handles each delivery from its claim until it is settled.

mod job;

use std::{
    error::Error as StdError,
    fmt,
    future::pending,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared, select},
};
use tokio::{
    sync::Notify,
    task::{JoinError, JoinSet},
    time::{Instant, sleep, sleep_until, timeout},
};

pub use self::job::Job;
use self::job::{Handler, JobContext, JobOutcome};
use super::{
    BATCH_MAX, Consume, Delivery,
    claims::{Batch, Claims},
    invalid,
    scheduler::{RETRY_DELAY, runtime_stopped_error},
};
use crate::{
    api::operations::Call,
    model::error::{Error, Result},
};

/// Maximum number of concurrent jobs per worker. Higher values are rejected. This equals the limit on a group's pending
/// deliveries in one partition.
pub const CONCURRENCY_MAX: usize = kv_core::topic::PENDING_MAX;
const HOLD_DEFAULT: Duration = Duration::from_hours(1);
const DRAIN_DEFAULT: Duration = Duration::from_secs(5);
/// How long to wait for an in-flight claim after the worker is cancelled, so that the claimed messages can be released.
const LAST_CLAIM_MAX: Duration = Duration::from_millis(250);

/// The error type of a worker's handler. `?` converts any error into it, and the error's text becomes the reason for
/// the failed attempt. Return a [`Nack`](super::Nack) to also control how the message is retried.
pub type JobError = Box<dyn StdError + Send + Sync>;

/// A one-shot event that any number of tasks can await.
type Signal = Shared<BoxFuture<'static, ()>>;

/// A worker that processes a consumer group's messages, created by [`Consume::work`]. It runs while it is being
/// awaited.
///
/// Dropping the worker also drops its running handlers. Their messages are redelivered after the visibility timeout.
#[must_use = "nothing is consumed until it is awaited"]
pub struct Work {
    consume: Consume,
    handler: Handler,
    concurrency: usize,
    hold: Duration,
    drain: Duration,
    grace: Duration,
    limit: u64,
    idle: Option<Duration>,
    stop: BoxFuture<'static, ()>,
    cancel: BoxFuture<'static, ()>,
    report: Box<dyn Fn(Trouble<'_>) + Send + Sync>,
}

/// A non-fatal problem that a worker reports to the application.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Trouble<'a> {
    /// A request failed with a transient error. The worker will retry it.
    Outage(&'a Error),
    /// The handler failed to process this delivery, for the given reason.
    Failed(&'a Delivery, &'a str),
    /// The delivery's visibility timeout expired and the worker lost its lease on the message, so the message may be
    /// processed again.
    Lost(&'a Delivery),
    /// The worker gave up before the cluster accepted the job's result, so the message may be redelivered.
    Unsettled(&'a Delivery),
}

/// Counts of a worker's deliveries by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Worked {
    /// Number of deliveries that were acknowledged.
    pub done: u64,
    /// Number of deliveries whose handler failed.
    pub failed: u64,
    /// Number of deliveries that were released because the worker was stopping.
    pub released: u64,
    /// Number of deliveries for which the worker lost its lease, or whose result may not have reached the cluster.
    pub lost: u64,
}

impl Consume {
    /// Creates a worker that runs `handler` for each message. If the handler succeeds, the message is acknowledged. An
    /// error or a panic [fails](Delivery::fail) the attempt.
    ///
    /// The worker extends the message's visibility timeout while the handler runs, and keeps running through outages.
    /// If the lease on a message is lost anyway, the worker cancels the handler for that message.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
    /// # let jobs = kv_client::testing::MemoryKv::new().client().topic("jobs");
    /// # jobs.create(kv_client::topics::TopicOptions::queue()).await?;
    /// jobs.publish_batch(["17", "seventeen"]).await?;
    /// let worker = jobs.consume("workers").work(|job| async move {
    ///     let number: u32 = job.text()?.parse()?;
    ///     println!("resizing picture {number}");
    ///     Ok(())
    /// });
    /// let worked = worker.concurrency(8).limit(2).await?;
    /// assert_eq!((worked.done, worked.failed), (1, 1));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Same as [`Topic::consume`](super::Topic::consume). The worker terminates on a permanent error, for example if
    /// the topic is deleted.
    pub fn work<F>(self, handler: impl Fn(Job) -> F + Send + Sync + 'static) -> Work
    where
        F: Future<Output = std::result::Result<(), JobError>> + Send + 'static,
    {
        Work {
            consume: self,
            handler: Box::new(move |job| handler(job).boxed()),
            concurrency: 1,
            hold: HOLD_DEFAULT,
            drain: DRAIN_DEFAULT,
            grace: Duration::ZERO,
            limit: u64::MAX,
            idle: None,
            stop: pending().boxed(),
            cancel: pending().boxed(),
            report: Box::new(|trouble| tracing::warn!("{trouble}")),
        }
    }
}

impl Work {
    /// Sets the maximum number of handlers that run concurrently, from 1 to 1,024. The default is 1.
    pub fn concurrency(self, concurrency: usize) -> Self {
        Self { concurrency, ..self }
    }

    /// Sets the maximum time that a handler may run before it is cancelled and its attempt fails. The default is one
    /// hour.
    pub fn hold(self, hold: Duration) -> Self {
        Self { hold, ..self }
    }

    /// Shuts the worker down gracefully when `stop` completes: it stops claiming messages and [drains](Self::drain) its
    /// running jobs.
    pub fn stop(self, stop: impl Future + Send + 'static) -> Self {
        Self { stop: stop.map(drop).boxed(), ..self }
    }

    /// Sets the drain period: the time that running handlers get to finish after a stop, before the worker cancels
    /// them. The default is 5 seconds. If a handler is cancelled this way or fails after the stop, its message is
    /// released without using up an attempt.
    pub fn drain(self, drain: Duration) -> Self {
        Self { drain, ..self }
    }

    /// Stops the worker without draining when `cancel` completes. This also ends a drain that is in progress.
    pub fn cancel(self, cancel: impl Future + Send + 'static) -> Self {
        Self { cancel: cancel.map(drop).boxed(), ..self }
    }

    /// Sets how long a handler may keep running to clean up after [`Job::cancelled`] completes. By default, a cancelled
    /// handler is dropped immediately.
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Makes the worker finish after `limit` deliveries.
    pub fn limit(self, limit: u64) -> Self {
        Self { limit, ..self }
    }

    /// Makes the worker finish once it has been idle for this long. Setting this option also makes the worker fail
    /// during a cluster outage, instead of retrying until the outage ends.
    pub fn until_idle(self, idle: Duration) -> Self {
        Self { idle: Some(idle), ..self }
    }

    /// Sets a callback for non-fatal problems. By default, they are logged as `tracing` warnings.
    pub fn on_trouble(self, report: impl Fn(Trouble<'_>) + Send + Sync + 'static) -> Self {
        Self { report: Box::new(report), ..self }
    }

    async fn run(self) -> Result<Worked> {
        if !(1..=CONCURRENCY_MAX).contains(&self.concurrency) {
            return Err(invalid(format!("a worker can run 1 to {CONCURRENCY_MAX} jobs at once")));
        }

        // A permanent error cancels all jobs, just like a cancellation by the application.
        let failed = Arc::new(Notify::new());
        let has_failed = Arc::clone(&failed);
        let cancel = either(self.cancel, async move { has_failed.notified().await });
        let stop = either(self.stop, cancel.clone());
        let drain = self.drain;
        let cancel = either(stop.clone().then(move |()| sleep(drain)), cancel);

        let context = JobContext {
            handler: self.handler,
            visibility: self.consume.visibility,
            hold: self.hold,
            grace: self.grace,
            retries_outages: self.idle.is_none(),
            stop,
            cancel,
            report: self.report,
        };
        let mut worker = Worker {
            consume: self.consume.batch(self.concurrency.min(BATCH_MAX)),
            context: Arc::new(context),
            concurrency: self.concurrency,
            idle: self.idle,
            remaining: self.limit,
            jobs: JoinSet::new(),
            held: Vec::new(),
            worked: Worked::default(),
        };

        let mut result = worker.feed().await;
        loop {
            if result.is_err() {
                failed.notify_one();
            }
            let Some(end) = worker.jobs.join_next().await else { return result.map(|()| worker.worked) };
            result = result.and(worker.count(end));
        }
    }
}

fn either(one: impl Future + Send + 'static, other: impl Future + Send + 'static) -> Signal {
    select(one.map(drop).boxed(), other.map(drop).boxed()).map(|_| ()).boxed().shared()
}

impl IntoFuture for Work {
    type Output = Result<Worked>;
    type IntoFuture = Call<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

struct Worker {
    consume: Consume,
    context: Arc<JobContext>,
    concurrency: usize,
    idle: Option<Duration>,
    /// Number of messages that the worker may still claim before it reaches its limit.
    remaining: u64,
    jobs: JoinSet<Result<JobOutcome>>,
    /// Weak references to the deliveries of running jobs, used to check for leases that are about to expire.
    held: Vec<Weak<Delivery>>,
    worked: Worked,
}

impl Worker {
    /// Claims messages and starts a job for each, until the worker is stopped, reaches its limit or times out as idle.
    async fn feed(&mut self) -> Result<()> {
        let Some(mut claims) = self.join().await? else { return Ok(()) };
        let mut idle_since = Instant::now();
        // Whether the partitions were polled since the last job finished. Poll before exiting as idle, because the long
        // polls may not have reported a new message yet.
        let mut has_polled = true;

        while self.remaining > 0 {
            let free = self.concurrency - self.jobs.len();
            let idle_end = self.idle.filter(|_| self.jobs.is_empty()).and_then(|idle| idle_since.checked_add(idle));
            let is_idle = idle_end.is_some_and(|end| end <= Instant::now()) && !claims.scheduler.has_ready();

            tokio::select! {
                biased;
                () = self.context.stop.clone() => break,
                Some(end) = self.jobs.join_next() => {
                    self.count(end)?;
                    idle_since = Instant::now();
                    has_polled = false;
                }
                () = async {}, if is_idle => {
                    if std::mem::replace(&mut has_polled, true) {
                        break;
                    }
                    let Some(anew) = self.join().await? else { break };
                    claims = anew;
                }
                number = claims.scheduler.next(), if free > 0 => {
                    let count = free.min(BATCH_MAX).min(self.remaining.try_into().unwrap_or(usize::MAX));
                    match number {
                        Ok(number) => self.claim(&mut claims, number, count).await?,
                        Err(error) => self.back_off_or_fail(error).await?,
                    }
                }
                () = sleep_until(idle_end.unwrap_or(idle_since)), if idle_end.is_some() => {}
            }
        }
        Ok(())
    }

    /// Joins the consumer group, retrying after transient errors. Returns `None` if the worker is stopped first.
    async fn join(&mut self) -> Result<Option<Claims>> {
        loop {
            let joined = tokio::select! {
                biased;
                () = self.context.stop.clone() => return Ok(None),
                joined = Claims::join(self.consume.clone()) => joined,
            };
            match joined {
                Ok(claims) => return Ok(Some(claims)),
                Err(error) => self.back_off_or_fail(error).await?,
            }
        }
    }

    async fn claim(&mut self, claims: &mut Claims, number: usize, count: usize) -> Result<()> {
        // After an outage, a claim could overtake a job's lease renewal or result, and start the same job again.
        self.held.retain(|delivery| delivery.strong_count() > 0);
        if self.held.iter().filter_map(Weak::upgrade).any(|delivery| delivery.is_expiring()) {
            claims.scheduler.requeue(number);
            sleep(RETRY_DELAY).await;
            return Ok(());
        }

        let mut claiming = pin!(claims.claim_in(number, count));
        let claimed = tokio::select! {
            claimed = &mut claiming => claimed,
            () = self.context.cancel.clone() => timeout(LAST_CLAIM_MAX, claiming).await.unwrap_or_else(|_| Ok(Batch::empty())),
        };

        let mut batch = match claimed {
            Ok(batch) => batch,
            Err(error) => return self.back_off_or_fail(error).await,
        };
        for delivery in batch.take_all() {
            self.remaining = self.remaining.saturating_sub(1);
            let delivery = Arc::new(delivery);
            self.held.push(Arc::downgrade(&delivery));
            self.jobs.spawn(job::run(delivery, Arc::clone(&self.context)));
        }
        Ok(())
    }

    /// Reports a transient error and backs off, if the worker retries outages. Otherwise, returns the error.
    async fn back_off_or_fail(&mut self, error: Error) -> Result<()> {
        if !(error.may_pass() && self.context.retries_outages) {
            return Err(error);
        }
        (self.context.report)(Trouble::Outage(&error));
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    fn count(&mut self, end: std::result::Result<Result<JobOutcome>, JoinError>) -> Result<()> {
        match end.map_err(|_| runtime_stopped_error())?? {
            JobOutcome::Done => self.worked.done += 1,
            JobOutcome::Failed => self.worked.failed += 1,
            JobOutcome::Released => self.worked.released += 1,
            JobOutcome::Lost => self.worked.lost += 1,
        }
        Ok(())
    }
}

impl fmt::Debug for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Work").field("consume", &self.consume).finish_non_exhaustive()
    }
}

impl fmt::Display for Trouble<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (delivery, what) = match *self {
            Self::Outage(error) => return error.fmt(f),
            Self::Failed(delivery, reason) => (delivery, reason),
            Self::Lost(delivery) => (delivery, "its visibility timeout expired, and the group has taken it back"),
            Self::Unsettled(delivery) => (delivery, "it may be redelivered after its visibility timeout"),
        };
        let what = kv_common::text::shown_lines(what);
        write!(f, "partition {}, offset {}, attempt {}: {what}", delivery.partition, delivery.offset, delivery.attempts)
    }
}
