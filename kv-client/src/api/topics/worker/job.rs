//! One job of a worker, from its claim to its verdict.
//!
//! Invariant: a message is acknowledged only after its handler has succeeded. Any other verdict is sent only after the
//! handler has ended, so that the next attempt does not run beside it.

use std::{any::Any, ops::Deref, sync::Arc, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use kv_core::{level::Level, types::Ttl};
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

/// A [`Delivery`] in the hands of a worker's handler. The handler's result settles it, unless the handler has done that
/// itself, as in a [transaction](crate::Transaction::ack).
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
    /// Waits until the worker cancels this job. The handler then has its [grace](super::Work::grace) to clean up.
    pub async fn cancelled(&self) {
        // An error means that the worker is gone, which ends the job too.
        drop(self.is_cancelled.clone().wait_for(|is_cancelled| *is_cancelled).await);
    }
}

/// All that the jobs of one worker share.
pub(super) struct JobContext {
    pub(super) handler: Handler,
    pub(super) visibility: Duration,
    pub(super) hold: Duration,
    pub(super) grace: Duration,
    pub(super) retries_outages: bool,
    /// The worker claims nothing more.
    pub(super) stop: Signal,
    /// The drain is over.
    pub(super) cancel: Signal,
    pub(super) report: Box<dyn Fn(Trouble<'_>) + Send + Sync>,
}

/// The end of a job.
pub(super) enum JobOutcome {
    Done,
    Failed,
    Released,
    Lost,
}

/// The end of a handler.
enum HandlerOutcome {
    Succeeded,
    Failed(Nack),
    /// The worker stops, and the message is not at fault.
    Stopped,
    /// The group has taken the message back.
    Lost,
}

pub(super) async fn run(delivery: Arc<Delivery>, context: Arc<JobContext>) -> Result<JobOutcome> {
    let delivery = &*delivery;

    // The claim may have taken so long that another consumer has the message by now.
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
            (delivery.group.disposition_for(&supported_nack(nack, delivery).await?).await?, JobOutcome::Failed)
        }
        HandlerOutcome::Lost => {
            (context.report)(Trouble::Lost(delivery));
            return Ok(JobOutcome::Lost);
        }
    };
    settle(delivery, &disposition, end, &context).await
}

/// The nearest failure that the cluster takes. A refusal would end the whole worker because of one message.
async fn supported_nack(nack: Nack, delivery: &Delivery) -> Result<Nack> {
    let level = delivery.group.topic.client().backend.level().await?;
    let pause = nack.pause.map(|pause| pause.min(Duration::from_millis(Ttl::MILLIS_MAX)));
    Ok(Nack { pause, is_final: nack.is_final && level >= Level::TOPIC_TIMERS, ..nack })
}

fn has_fired(signal: &Signal) -> bool {
    signal.clone().now_or_never().is_some()
}

/// Runs the handler to its end, and keeps its message meanwhile.
async fn handle(delivery: &Delivery, context: &Arc<JobContext>) -> Result<HandlerOutcome> {
    // In a task of its own, the handler can neither hold up the extensions nor end the worker by a panic.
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
            // The stop may be the cause, as when one signal has reached a whole group of processes.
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

/// `None` if the handler has succeeded.
fn nack_of(ended: std::result::Result<std::result::Result<(), JobError>, JoinError>) -> Option<Nack> {
    let text_of = |panic: Box<dyn Any + Send>| {
        let text = panic.downcast_ref::<&str>().copied().or(panic.downcast_ref::<String>().map(String::as_str));
        format!("the handler has panicked: {}", text.unwrap_or("no message"))
    };
    match ended {
        Ok(result) => result.err().map(|error| error.downcast().map_or_else(Nack::new, |nack| *nack)),
        Err(error) => Some(error.try_into_panic().map_or_else(Nack::new, |panic| Nack::new(text_of(panic)))),
    }
}

/// Extends the visibility time. It ends only when the delivery is lost.
async fn keep_alive(delivery: &Delivery, context: &JobContext) -> Result<()> {
    delivery.keep_and_report(&|error| (context.report)(Trouble::Outage(error))).await?;

    // The handler has settled the message itself, and may have more to do.
    if delivery.is_settling() {
        std::future::pending::<()>().await;
    }
    Ok(())
}

/// Sends a verdict until the cluster takes it. It counts even after the visibility time, unless another consumer has
/// claimed the message. So a job that has ended during an outage does not run again.
async fn settle(
    delivery: &Delivery,
    disposition: &Disposition,
    end: JobOutcome,
    context: &JobContext,
) -> Result<JobOutcome> {
    let began = Instant::now();
    // After an unknown outcome, it may be this very verdict that makes the next try late.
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
