//! Python bindings for the Rust client's worker. The job handler passes each job to Python and awaits its result.
//!
//! Invariant: a job keeps its concurrency slot until its Python handler returns or the worker stops. A thread can't be
//! killed, so freeing the slot earlier would let more handlers run concurrently than the application allows.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, stream};
use kv_client::topics::{Job, JobError, Trouble};
use pyo3::prelude::*;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};

use crate::{
    arguments::{BuilderExt, Text, Time, Unsigned},
    client::Client,
    connection::{Connection, Lifeline, StopSignal},
    deliveries::Delivery,
    errors::Result,
    poison::locked,
    runtime::ProcessLocal,
    stream::{Item, Stream},
};

/// Starts a worker that processes a topic's messages, and returns it with a stream of events:
///
/// - `("start", delivery, attempt)` starts a job. Python reports the job's result through `attempt`.
/// - `("cancel", id)` cancels a job.
/// - `("end", numbers)` is the last event. `numbers` holds the counts of done, failed, released and lost deliveries.
#[pyfunction]
#[expect(clippy::too_many_arguments, reason = "they are the keyword arguments of the Python method")]
pub(crate) fn work(
    client: &Client,
    topic: Text,
    group: Text,
    concurrency: Unsigned,
    visibility: Time,
    hold: Time,
    drain: Time,
    grace: Time,
    limit: Option<Unsigned>,
    until_idle: Option<Time>,
) -> Result<(Worker, Stream)> {
    let connection = client.connection()?;
    let lifelines = Lifelines { claims: connection.lifeline(), jobs: connection.lifeline() };
    let (events, mut received) = mpsc::unbounded_channel();
    let bridge = Arc::new(Bridge {
        connection: Arc::clone(&connection),
        events,
        stop: lifelines.claims.stop(),
        hold: hold.0,
        grace: grace.0,
    });

    // The bridge enforces the hold and grace periods itself, because the worker would free the job's slot when they
    // expire.
    let handler = Arc::clone(&bridge);
    let consume = connection.topic(topic.0).consume(group.0).visibility(visibility.0);
    let work = consume
        .work(move |job| Arc::clone(&handler).handle(job))
        .concurrency(concurrency.to_usize_saturating())
        .hold(Duration::MAX)
        .grace(Duration::MAX)
        .drain(drain.0)
        .with(limit, |work, limit| work.limit(limit.0))
        .with(until_idle, |work, idle| work.until_idle(idle.0))
        .stop(stopped(lifelines.claims.stop()))
        .cancel(stopped(lifelines.jobs.stop()))
        .on_trouble(report);

    connection.spawn(async move {
        let numbers = work.await.map(|worked| (worked.done, worked.failed, worked.released, worked.lost));
        bridge.send(numbers.map(|numbers| Item::new(0, ("end", numbers))));
    });
    let events = Stream::start(&connection, None, stream::poll_fn(move |context| received.poll_recv(context)));
    Ok((Worker(connection.own(lifelines)), events))
}

async fn stopped(mut stop: StopSignal) {
    stop.wait().await;
}

fn report(trouble: Trouble<'_>) {
    match trouble {
        // Python logs handler failures itself, with the traceback.
        Trouble::Failed(..) => {}
        Trouble::Outage(error) => tracing::warn!(%error, "a worker will try again"),
        _ => tracing::warn!("a job may run twice: {trouble}"),
    }
}

struct Bridge {
    connection: Arc<Connection>,
    /// Sends worker events to Python. The channel holds at most two events for each job that the worker may run
    /// concurrently.
    events: mpsc::UnboundedSender<kv_client::Result<Item>>,
    stop: StopSignal,
    hold: Duration,
    grace: Duration,
}

impl Bridge {
    fn send(&self, event: kv_client::Result<Item>) {
        let _or_python_has_left = self.events.send(event);
    }

    async fn handle(self: Arc<Self>, job: Job) -> std::result::Result<(), JobError> {
        let (sender, receiver) = oneshot::channel();
        let attempt = Attempt(self.connection.own(Mutex::new(Some(sender))));
        let delivery = Delivery::for_worker(&self.connection, (*job).clone());
        self.send(Ok(Item::new(0, ("start", delivery, attempt))));

        let mut result = receiver.map(|ended| ended.unwrap_or_else(|_| Err("the handler did not run".into())));
        let is_overdue = tokio::select! {
            biased;
            result = &mut result => return result,
            () = job.cancelled() => false,
            () = sleep(self.hold) => true,
        };

        self.send(Ok(Item::new(0, ("cancel", job.id().to_string()))));
        let mut reason = "the job was cancelled".to_owned();
        if is_overdue {
            reason = format!("{reason} after its `hold` of {:?}", self.hold);
            tracing::warn!(id = %job.id(), "{reason}");
        }
        if let Ok(result) = timeout(self.grace, &mut result).await {
            return result.map_err(|_| reason.into());
        }

        // A hung handler must not keep its message from being delivered to other workers.
        tracing::warn!(id = %job.id(), "the handler of a cancelled job is still running");
        if is_overdue {
            tokio::select! {
                () = fail(&job, &reason) => {}
                () = job.cancelled() => {}
            }
        }
        tokio::select! {
            _ = result => {}
            () = stopped(self.stop.clone()) => {}
        }
        Err(reason.into())
    }
}

/// Marks the job's attempt as failed, retrying for as long as errors are transient.
async fn fail(job: &Job, reason: &str) {
    while job.fail(reason).await.is_err_and(|error| error.may_pass()) {
        sleep(Duration::from_secs(1)).await;
    }
}

#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Worker(ProcessLocal<Lifelines>);

struct Lifelines {
    claims: Lifeline,
    jobs: Lifeline,
}

#[pymethods]
impl Worker {
    /// Stops the worker from claiming messages. Unless `drains` is set, its running jobs are cancelled too.
    fn stop(&self, drains: bool) {
        let Ok(lifelines) = self.0.get() else { return };
        lifelines.claims.cancel();
        if !drains {
            lifelines.jobs.cancel();
        }
    }
}

type ResultSender = oneshot::Sender<std::result::Result<(), JobError>>;

/// A handle through which Python reports the result of one job handler.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Attempt(ProcessLocal<Mutex<Option<ResultSender>>>);

#[pymethods]
impl Attempt {
    /// Reports the handler's result: `None` for success, or the reason for a failure.
    fn end(&self, failure: Option<Text>) -> Result<()> {
        if let Some(sender) = locked(self.0.get()?).take() {
            let _or_the_worker_has_ended = sender.send(failure.map_or(Ok(()), |reason| Err(reason.0.into())));
        }
        Ok(())
    }
}
