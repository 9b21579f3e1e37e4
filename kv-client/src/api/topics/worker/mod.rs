//! A worker: it runs a handler for each message of a group, several at once.
//!
//! It claims only for free slots, so a busy worker hides no message from an idle one. [`job`] takes each delivery from
//! its claim to its verdict.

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
    scheduler::{RETRY_DELAY, ended},
};
use crate::{
    api::operations::Call,
    model::error::{Error, Result},
};

/// Most jobs of one worker; more are refused. A partition has no more pending deliveries for a group.
pub const CONCURRENCY_MAX: usize = kv_core::topic::PENDING_MAX;
const HOLD_DEFAULT: Duration = Duration::from_secs(3_600);
const DRAIN_DEFAULT: Duration = Duration::from_secs(5);
/// After a cancellation a claim that is under way may take so long, so that its messages can be given back.
const LAST_CLAIM_MAX: Duration = Duration::from_millis(250);

/// The error of a handler. `?` converts any error to it. A [`Nack`](super::Nack) also sets the fate of the message.
/// The error's text becomes the reason of the failed attempt.
pub type JobError = Box<dyn StdError + Send + Sync>;

/// An event that any number of tasks can wait for.
type Signal = Shared<BoxFuture<'static, ()>>;

/// A worker; made by [`Consume::work`]. It runs while it is awaited.
///
/// If it is dropped, its handlers are dropped too, and their messages come again after their visibility time.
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

/// Something that has gone wrong, and that the worker outlasts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Trouble<'a> {
    /// A call has failed for a cause that may pass. The worker tries again.
    Outage(&'a Error),
    /// An attempt has failed, for this reason.
    Failed(&'a Delivery, &'a str),
    /// The group has taken the message back after its visibility time. It may be worked on again.
    Lost(&'a Delivery),
    /// The worker has ended before the cluster took its verdict. The message may come again.
    Unsettled(&'a Delivery),
}

/// The numbers of a worker's deliveries, by their ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Worked {
    /// Those that were acknowledged.
    pub done: u64,
    /// Those whose handler has failed.
    pub failed: u64,
    /// Those that were given back at the stop.
    pub released: u64,
    /// Those that the group has taken back, or whose verdict may not have reached it.
    pub lost: u64,
}

impl Consume {
    /// Runs a handler for each message. Success acknowledges the message; an error or a panic
    /// [fails](Delivery::fail) the attempt. The worker extends the visibility time while the handler runs, and outlasts
    /// outages. If the group takes a message back all the same, the worker cancels that handler.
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
    /// As [`Topic::consume`](super::Topic::consume). The worker ends at an error that can't pass, as when the topic is deleted.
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
    /// Runs up to so many handlers at once, 1 to 1,024. The default is 1.
    pub fn concurrency(self, concurrency: usize) -> Self {
        Self { concurrency, ..self }
    }

    /// Cancels a handler that runs for longer, and fails its attempt. The default is one hour.
    pub fn hold(self, hold: Duration) -> Self {
        Self { hold, ..self }
    }

    /// Stops when this future ends: the worker claims nothing more, and [drains](Self::drain).
    pub fn stop(self, stop: impl Future + Send + 'static) -> Self {
        Self { stop: stop.map(drop).boxed(), ..self }
    }

    /// Sets the time that running handlers have after a stop, 5 seconds by default. Then the worker cancels them. A
    /// message whose handler is cancelled, or fails after the stop, goes back without losing an attempt.
    pub fn drain(self, drain: Duration) -> Self {
        Self { drain, ..self }
    }

    /// Stops without a drain when this future ends. That also cuts a drain short.
    pub fn cancel(self, cancel: impl Future + Send + 'static) -> Self {
        Self { cancel: cancel.map(drop).boxed(), ..self }
    }

    /// Lets a handler go on for this time after [`Job::cancelled`], to clean up. By default it is dropped at once.
    pub fn grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Ends after so many deliveries.
    pub fn limit(self, limit: u64) -> Self {
        Self { limit, ..self }
    }

    /// Ends once it has had nothing to do for this time. Such a worker also ends at an outage, with that error.
    pub fn until_idle(self, idle: Duration) -> Self {
        Self { idle: Some(idle), ..self }
    }

    /// Calls this function for each trouble. By default each is a warning of `tracing`.
    pub fn on_trouble(self, report: impl Fn(Trouble<'_>) + Send + Sync + 'static) -> Self {
        Self { report: Box::new(report), ..self }
    }

    async fn run(self) -> Result<Worked> {
        if !(1..=CONCURRENCY_MAX).contains(&self.concurrency) {
            return Err(invalid(format!("a worker runs 1 to {CONCURRENCY_MAX} jobs at once")));
        }

        // An error that can't pass cancels all jobs, as the application can.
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
    /// The number of deliveries that it may still claim.
    remaining: u64,
    jobs: JoinSet<Result<JobOutcome>>,
    /// The deliveries of its jobs.
    held: Vec<Weak<Delivery>>,
    worked: Worked,
}

impl Worker {
    /// Claims messages and starts their jobs, until it is to claim no more.
    async fn feed(&mut self) -> Result<()> {
        let Some(mut claims) = self.join().await? else { return Ok(()) };
        let mut idle_since = Instant::now();
        // Whether it has read the partitions since its last job. Waits may not have told it of a message yet.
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

    /// `None` after a stop.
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
        // After an outage a claim could overtake the extension or the verdict of a job, and so start that job again.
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

    /// Pauses after an error that may pass, and returns any other.
    async fn back_off_or_fail(&mut self, error: Error) -> Result<()> {
        if !(error.may_pass() && self.context.retries_outages) {
            return Err(error);
        }
        (self.context.report)(Trouble::Outage(&error));
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    fn count(&mut self, end: std::result::Result<Result<JobOutcome>, JoinError>) -> Result<()> {
        match end.map_err(|_| ended())?? {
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
            Self::Lost(delivery) => (delivery, "its visibility time has passed, and the group has taken it back"),
            Self::Unsettled(delivery) => (delivery, "it may come again after its visibility time"),
        };
        let what = crate::text::shown_lines(what);
        write!(f, "partition {}, offset {}, attempt {}: {what}", delivery.partition, delivery.offset, delivery.attempts)
    }
}
