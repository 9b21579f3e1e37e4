//! Message deliveries. The runtime keeps extending their visibility timeout, even while Python holds the GIL, and
//! decides what happens to deliveries that are never settled.
//!
//! Invariant: a clean shutdown doesn't use up a delivery attempt. A crash does, or a message that crashes its consumers
//! would never be dead-lettered.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt;
use kv_client::{
    ErrorKind,
    topics::{self, Nack, Verdict},
};
use pyo3::prelude::*;
use tokio::{sync::watch, time::timeout};

use crate::{
    arguments::{BuilderExt, Text, Time},
    connection::{Connection, Lifeline, StopSignal},
    errors::{Error, Result},
    results::{Message, message},
    runtime::{ProcessLocal, StopReason},
    waiter::Call,
};

pub(crate) fn verdict_of(name: &str, time: Time) -> Result<Verdict> {
    match name {
        "ack" => Ok(Verdict::Done),
        "release" => Ok(Verdict::Release),
        "retry_after" => Ok(Verdict::RetryAfter(time.0)),
        "extend" => Ok(Verdict::Extend(time.0)),
        _ => Err(Error::invalid("unknown way to settle a delivery")),
    }
}

/// The arguments of a negative acknowledgement: the reason, the delay before the next attempt, and whether to
/// dead-letter the message immediately.
pub(crate) type Failure = (Text, Option<Time>, bool);

pub(crate) fn nack_of((reason, pause, is_dead): Failure) -> Nack {
    Nack::new(reason.0).with(pause, |nack, pause| nack.retry_after(pause.0)).when(is_dead, Nack::dead)
}

#[pyclass(frozen, weakref, module = "kv_client._native")]
pub(crate) struct Delivery(ProcessLocal<(Arc<TrackedDelivery>, Lifeline)>);

struct TrackedDelivery {
    delivery: topics::Delivery,
    stage: watch::Sender<Stage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The message is released for redelivery as soon as Python drops the delivery. This state applies before the
    /// delivery is handed to the application, and after an interrupt such as Ctrl-C has closed its consumer.
    Unstarted,
    /// The delivery was handed to the application.
    HandedOut,
    /// This is the most recent delivery that the application took from its consumer, and the consumer has not been
    /// polled since. If Python drops the delivery in this state, the program may be exiting.
    Latest,
    /// The Python `for` loop that received the delivery has exited. It is not known yet whether the exit was clean or
    /// caused by a crash.
    LoopEnded,
    /// A request to stop, such as Ctrl-C, interrupted the Python loop that received the delivery. The message is
    /// released for redelivery immediately.
    Returned,
    /// The application failed, which closed the delivery's consumer. The delivery therefore uses up one of the
    /// message's delivery attempts. Another thread may still be processing the message.
    AttemptCounted,
    /// The consumer that received this delivery was closed. `is_clean` is true if it was closed without an exception.
    /// Otherwise it is not yet known whether the application crashed.
    Closed { is_clean: bool },
    /// The delivery needs no more tracking. It was either acknowledged, failed or released, or its visibility timeout
    /// is no longer extended and will run out.
    Finished,
}

impl Stage {
    fn is_extended(self) -> bool {
        !matches!(self, Self::Returned | Self::Finished)
    }

    fn follows_consumer(self) -> bool {
        matches!(self, Self::HandedOut | Self::Latest | Self::LoopEnded)
    }

    fn awaits_client(self) -> bool {
        matches!(self, Self::Latest | Self::LoopEnded | Self::Closed { .. })
    }
}

impl TrackedDelivery {
    fn new(delivery: topics::Delivery, stage: Stage) -> Arc<Self> {
        Arc::new(Self { delivery, stage: watch::Sender::new(stage) })
    }

    /// Extends the delivery's visibility timeout while the application holds it. Afterwards, either releases the
    /// delivery or lets it time out.
    async fn keep_alive(self: Arc<Self>, mut stop: StopSignal, visibility: Duration, hold: Duration) {
        let mut stages = self.stage.subscribe();
        let mut cause = tokio::select! {
            biased;
            cause = stop.wait() => Some(cause),
            () = stages.wait_for(|stage| !stage.is_extended()).map(drop) => None,
            kept = timeout(hold, self.delivery.keep()) => return self.report(kept.ok()),
        };

        let is_abandoned = cause == Some(StopReason::Owner) || *stages.borrow() == Stage::LoopEnded;

        // Python exits loops and frees variables before it closes the client. A clean shutdown can't be distinguished
        // from a crash until the client is closed.
        tokio::select! {
            biased;
            () = stages.wait_for(|stage| !stage.awaits_client()).map(drop) => {}
            closed = timeout(visibility, stop.client_closed()) => cause = closed.ok().flatten(),
        }

        // The program may have caught an exception and be exiting with `sys.exit(1)`. When in doubt, count the attempt.
        let is_given_back = match (*stages.borrow(), cause) {
            (Stage::AttemptCounted | Stage::Finished, _) => false,
            (Stage::Unstarted | Stage::Returned, _) => true,
            (Stage::Closed { is_clean }, Some(StopReason::ProgramEnded)) => is_clean,
            (_, Some(StopReason::ProgramEnded)) => !is_abandoned,
            (_, cause) => cause == Some(StopReason::ClientClosed),
        };
        if is_given_back {
            let _or_after_its_visibility_time = self.delivery.release().await;
        }
    }

    /// Logs a warning that says why the delivery's visibility timeout is no longer being extended. `kept` is the result
    /// of the attempt to keep extending it, or `None` if the application exceeded its maximum processing time (`hold`).
    fn report(&self, kept: Option<kv_client::Result<()>>) {
        let id = self.delivery.id();
        match kept {
            None => tracing::warn!(%id, "a delivery is older than its `hold`, and will go to another consumer"),
            Some(Err(error)) => tracing::warn!(%id, %error, "a delivery can't be extended"),
            Some(Ok(())) => {}
        }
    }
}

impl Delivery {
    /// Wraps a delivery and spawns a task that keeps extending its visibility timeout.
    pub(crate) fn with_keep_alive(
        connection: &Connection,
        delivery: topics::Delivery,
        visibility: Duration,
        hold: Duration,
    ) -> Self {
        let held = TrackedDelivery::new(delivery, Stage::Unstarted);
        let lifeline = connection.lifeline();
        connection.spawn(Arc::clone(&held).keep_alive(lifeline.stop(), visibility, hold));
        Self(connection.own((held, lifeline)))
    }

    /// Wraps a delivery that a worker is processing. No keep-alive task is spawned, because the worker extends the
    /// visibility timeout itself.
    pub(crate) fn for_worker(connection: &Connection, delivery: topics::Delivery) -> Self {
        let held = TrackedDelivery::new(delivery, Stage::HandedOut);
        Self(connection.own((held, connection.lifeline())))
    }

    pub(crate) fn get(&self) -> Result<&topics::Delivery> {
        Ok(&self.0.get()?.0.delivery)
    }

    /// Returns a call that finishes the delivery by running `end`, which may for example acknowledge it. If `end` fails
    /// with an error other than `Conflict`, the delivery is kept alive, so that the caller can retry.
    fn end<Ending>(&self, end: impl FnOnce(topics::Delivery) -> Ending) -> Result<Call>
    where
        Ending: Future<Output = kv_client::Result<()>> + Send + 'static,
    {
        let (held, lifeline) = self.0.get()?;
        let lifeline = lifeline.clone();
        let stage = held.stage.clone();
        let ending = end(held.delivery.clone());
        Ok(Call::done(async move {
            let ended = ending.await;
            if ended.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Conflict) {
                stage.send_replace(Stage::Finished);
                lifeline.cancel();
            }
            Ok(ended?)
        }))
    }
}

#[pymethods]
impl Delivery {
    /// Marks the delivery as handed to the application, and returns its message, attempt count and id.
    fn hand_out(&self) -> Result<(Message, u32, String)> {
        let (held, _) = self.0.get()?;
        held.stage.send_replace(Stage::HandedOut);
        Ok((message((*held.delivery).clone()), held.delivery.attempts, held.delivery.id().to_string()))
    }

    /// Records that the application just took this delivery from its consumer. Returns a handle that Python uses to
    /// report when the consumer is polled again, closed or interrupted.
    fn custody(&self) -> Result<Custody> {
        let held = Arc::clone(&self.0.get()?.0);
        let custody = Custody(ProcessLocal::new(self.0.runtime, held));
        custody.change(|stage| if stage == Stage::HandedOut { Stage::Latest } else { stage });
        Ok(custody)
    }

    /// Returns whether the runtime is still extending the delivery's visibility timeout.
    #[getter]
    fn is_kept(&self) -> Result<bool> {
        Ok(!self.0.get()?.1.is_finished())
    }

    /// Stops extending the delivery's visibility timeout automatically, so that a timeout set by the application is not
    /// overridden.
    fn let_go(&self) {
        if let Ok((held, _)) = self.0.get() {
            held.stage.send_replace(Stage::Finished);
        }
    }

    fn settle(&self, verdict: &str, time: Time) -> Result<Call> {
        match verdict_of(verdict, time)? {
            Verdict::Done => self.end(async |delivery| delivery.ack().await),
            Verdict::RetryAfter(pause) => self.end(async move |delivery| delivery.retry_after(pause).await),
            Verdict::Extend(time) => {
                self.let_go();
                let delivery = self.get()?.clone();
                Ok(Call::done(async move { Ok(delivery.extend(time).await?) }))
            }
            // The runtime already released the delivery. That must not make the application's own cleanup fail.
            _ if *self.0.get()?.0.stage.borrow() == Stage::Returned => Ok(Call::done(async { Ok(()) })),
            _ => self.end(async |delivery| delivery.release().await),
        }
    }

    fn fail(&self, failure: Failure) -> Result<Call> {
        self.end(async |delivery| delivery.fail(nack_of(failure)).await)
    }
}

/// A handle that Python uses to report what happened to the consumer of a message delivery: it was polled again, its
/// loop exited, or it was closed. Unlike a [`Delivery`], this handle doesn't keep the message hidden from other
/// consumers.
#[pyclass(frozen, module = "kv_client._native")]
pub(crate) struct Custody(ProcessLocal<Arc<TrackedDelivery>>);

impl Custody {
    fn change(&self, next: impl FnOnce(Stage) -> Stage) {
        let Ok(held) = self.0.get() else { return };
        held.stage.send_modify(|stage| {
            if stage.follows_consumer() {
                *stage = next(*stage);
            }
        });
    }
}

#[pymethods]
impl Custody {
    /// Records that the consumer was polled for more deliveries, so this delivery is no longer the most recent.
    fn supersede(&self) {
        self.change(|_| Stage::HandedOut);
    }

    /// Records that the Python `for` loop that received this delivery has exited.
    fn leave(&self) {
        self.change(|_| Stage::LoopEnded);
    }

    /// Records that the delivery's consumer was closed. `is_clean` is false if the consumer was inside an abandoned
    /// Python generator. In that case it is unknown whether the generator's caller crashed.
    fn close(&self, is_clean: bool) {
        self.change(|_| Stage::Closed { is_clean });
    }

    /// Records that an exception closed the delivery's consumer. `has_failed` is true for an application error, and
    /// false for a request to stop, such as Ctrl-C.
    ///
    /// If the exception interrupted the loop that received this delivery, the visibility timeout is no longer extended.
    /// Otherwise the delivery is kept alive, because another thread may still be processing it.
    fn interrupt(&self, has_failed: bool) {
        self.change(|stage| match stage {
            Stage::LoopEnded if has_failed => Stage::Finished,
            Stage::LoopEnded => Stage::Returned,
            _ if has_failed => Stage::AttemptCounted,
            _ => Stage::Unstarted,
        });
    }
}
