//! Runs one of a worker's jobs, from the claim until the delivery is settled.
//!
//! Invariant: a message is only acknowledged after its handler succeeded. Any other result is only sent after the
//! handler has terminated, so that the next attempt doesn't run concurrently with it.

use std::{any::Any, ops::Deref, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use kv_core::types::Ttl;
use tokio::{
    sync::watch,
    task::{JoinError, JoinSet},
    time::{Instant, sleep, timeout},
};

use super::{JobError, Signal, Trouble};
use crate::{
    api::topics::{Delivery, Nack, Verdict, group::Disposition, scheduler::RETRY_DELAY},
    model::error::{Error, ErrorKind, Outcome, Result},
};

pub(super) type Handler = Box<dyn Fn(Job) -> BoxFuture<'static, std::result::Result<(), JobError>> + Send + Sync>;

/// A [`Delivery`] passed to a worker's handler. The worker settles it according to the handler's result, unless the
/// handler already settled it, for example in a [transaction](crate::Transaction::ack).
#[derive(Clone, Debug)]
pub struct Job {
    delivery: Delivery,
    is_cancelled: watch::Receiver<bool>,
}

impl Deref for Job {
    type Target = Delivery;

    fn deref(&self) -> &Delivery {
        &self.delivery
    }
}

impl Job {
    /// Waits until the worker cancels this job. The handler then has the [grace period](super::Work::grace) to clean
    /// up.
    pub async fn cancelled(&self) {
        // An error means that the worker was dropped, which also cancels the job.
        drop(self.is_cancelled.clone().wait_for(|is_cancelled| *is_cancelled).await);
    }
}

/// The handler, settings and shutdown signals shared by all jobs of one worker.
pub(super) struct JobContext {
    pub(super) handler: Handler,
    pub(super) visibility: Duration,
    pub(super) hold: Duration,
    pub(super) grace: Duration,
    pub(super) retries_outages: bool,
    /// Fires when the worker stops claiming new messages.
    pub(super) stop: Signal,
    /// Fires when the worker must cancel its running jobs, because the time allowed for a graceful shutdown is over or
    /// was cut short.
    pub(super) cancel: Signal,
    pub(super) report: Box<dyn Fn(Trouble<'_>) + Send + Sync>,
}

/// How a job finished. The worker counts its jobs by this outcome.
pub(super) enum JobOutcome {
    Done,
    Failed,
    Released,
    Lost,
}

/// How the execution of a job's handler ended.
enum HandlerOutcome {
    Succeeded,
    Failed(Nack),
    /// The worker is shutting down, so the message is released without using up one of its delivery attempts.
    Stopped,
    /// The worker lost its lease on the message, because the consumer group reclaimed the message.
    Lost,
}

pub(super) async fn run(delivery: Arc<Delivery>, context: Arc<JobContext>) -> Result<JobOutcome> {
    let delivery = &*delivery;

    // The claim may have been so slow that another consumer has the message by now. If so, the renewal detects it.
    let is_held = async {
        if delivery.age() < context.visibility / 2 {
            return Ok(true);
        }
        delivery.renew(&|error| (context.report)(Trouble::Outage(error))).await
    };
    let is_held = tokio::select! {
        biased;
        () = context.stop.clone() => None,
        is_held = is_held => Some(is_held?),
    };
    let handled = match is_held {
        Some(true) => handle(delivery, &context).await?,
        Some(false) => HandlerOutcome::Lost,
        None => HandlerOutcome::Stopped,
    };

    let (disposition, end) = match handled {
        HandlerOutcome::Succeeded => (Disposition::of(Verdict::Done)?, JobOutcome::Done),
        HandlerOutcome::Stopped => (Disposition::of(Verdict::Release)?, JobOutcome::Released),
        HandlerOutcome::Failed(nack) => {
            (context.report)(Trouble::Failed(delivery, &nack.reason));
            // A pause that is too long would be rejected, which would terminate the whole worker.
            let pause = nack.pause.map(|pause| pause.min(Duration::from_millis(Ttl::MILLIS_MAX)));
            (Disposition::of_nack(&Nack { pause, ..nack })?, JobOutcome::Failed)
        }
        HandlerOutcome::Lost => {
            (context.report)(Trouble::Lost(delivery));
            return Ok(JobOutcome::Lost);
        }
    };
    settle(delivery, &disposition, end, &context).await
}

fn has_fired(signal: &Signal) -> bool {
    signal.clone().now_or_never().is_some()
}

/// Runs the handler until it finishes or is cancelled, renewing the message's lease in the meantime.
async fn handle(delivery: &Delivery, context: &Arc<JobContext>) -> Result<HandlerOutcome> {
    // Run the handler in its own task, so that it can't block lease renewals, and a panic can't take down the worker.
    let (cancel, is_cancelled) = watch::channel(false);
    let job = Job { delivery: delivery.clone(), is_cancelled };
    let mut task = JoinSet::new();
    let shared = Arc::clone(context);
    task.spawn(async move { (shared.handler)(job).await });

    let mut keeping = std::pin::pin!(keep_alive(delivery, context).fuse());
    let cause = tokio::select! {
        biased;
        Some(ended) = task.join_next() => return Ok(match nack_of(ended) {
            None => HandlerOutcome::Succeeded,
            // The shutdown may have caused the failure, for example if a signal was sent to a whole process group.
            Some(_) if has_fired(&context.stop) => HandlerOutcome::Stopped,
            Some(nack) => HandlerOutcome::Failed(nack),
        }),
        () = context.cancel.clone() => Ok(HandlerOutcome::Stopped),
        kept = &mut keeping => kept.map(|()| HandlerOutcome::Lost),
        () = sleep(context.hold) => Ok(HandlerOutcome::Failed(Nack::new(format!("the job was cancelled after {:?}", context.hold)))),
    };

    cancel.send_replace(true);
    let cleaning = async {
        loop {
            tokio::select! {
                ended = task.join_next() => return ended,
                _ = &mut keeping => {}
            }
        }
    };
    let ended = timeout(context.grace, cleaning).await.ok().flatten();
    task.shutdown().await;

    let has_succeeded = ended.is_some_and(|ended| nack_of(ended).is_none());
    cause.map(|cause| if has_succeeded { HandlerOutcome::Succeeded } else { cause })
}

/// Converts a handler's error or panic into a `Nack`. Returns `None` if the handler succeeded.
fn nack_of(ended: std::result::Result<std::result::Result<(), JobError>, JoinError>) -> Option<Nack> {
    let text_of = |panic: Box<dyn Any + Send>| {
        let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
        format!("the handler panicked: {}", text.unwrap_or("no message"))
    };
    match ended {
        Ok(result) => result.err().map(|error| error.downcast().map_or_else(Nack::new, |nack| *nack)),
        Err(error) => Some(error.try_into_panic().map_or_else(Nack::new, |panic| Nack::new(text_of(panic)))),
    }
}

/// Keeps renewing a delivery's visibility timeout. Only returns if the lease is lost or a permanent error occurs.
async fn keep_alive(delivery: &Delivery, context: &JobContext) -> Result<()> {
    delivery.keep_and_report(&|error| (context.report)(Trouble::Outage(error))).await?;

    // The handler settled the message itself, and may still have work to do.
    if delivery.is_settling() {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Sends a job's result to the cluster, retrying after transient errors. The result is accepted even after the
/// visibility timeout, unless another consumer claimed the message. So a job that finishes during an outage doesn't run
/// again.
async fn settle(
    delivery: &Delivery,
    disposition: &Disposition,
    end: JobOutcome,
    context: &JobContext,
) -> Result<JobOutcome> {
    let began = Instant::now();
    // After an unknown outcome, a retry may be rejected as late precisely because the earlier attempt succeeded.
    let mut may_be_settled = delivery.is_settling();
    loop {
        let error = match delivery.group.settle_batch(&[delivery.id()], disposition).await {
            Ok(()) => return Ok(end),
            Err(error) if is_late(&error) && may_be_settled => return Ok(end),
            Err(error) if is_late(&error) => {
                (context.report)(Trouble::Lost(delivery));
                return Ok(JobOutcome::Lost);
            }
            Err(error) if error.may_pass() => error,
            Err(error) => return Err(error),
        };

        may_be_settled |= error.outcome() == Outcome::Unknown;
        (context.report)(Trouble::Outage(&error));
        if has_fired(&context.cancel) || (!context.retries_outages && began.elapsed() > context.visibility) {
            (context.report)(Trouble::Unsettled(delivery));
            return Ok(JobOutcome::Lost);
        }
        sleep(RETRY_DELAY).await;
    }
}

fn is_late(error: &Error) -> bool {
    error.kind() == ErrorKind::Conflict
}
