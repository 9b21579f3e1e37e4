//! Deliveries, which the runtime keeps even while Python holds the GIL, and the fate of those that nobody settles.
//!
//! Invariant: a clean stop costs no attempt. A crash does, or a message that crashes its consumers would never die.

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
        _ => Err(Error::invalid("there is no such verdict")),
    }
}

/// The reason, the pause before the next attempt, and whether the message is dead at once.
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
    /// It is given back when Python drops it.
    Unstarted,
    /// The application has it.
    HandedOut,
    /// The same, and its consumer has not been asked since. If Python drops it, the program may be on its way out.
    Latest,
    /// Its loop has ended, for a reason that is not known yet.
    LoopEnded,
    /// A stop has ended its loop, so it is given back at once.
    Returned,
    /// A crash has closed its consumer, so the attempt counts. Another thread may still work on it.
    AttemptCounted,
    /// Its consumer was closed without an exception, or else for a reason that is not known yet.
    Closed { is_clean: bool },
    /// It is settled, or the runtime lets it time out.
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

    /// Extends the delivery while the application has it, and then gives it back or lets it time out.
    async fn keep_alive(self: Arc<Self>, mut stop: StopSignal, visibility: Duration, hold: Duration) {
        let mut stages = self.stage.subscribe();
        let mut cause = tokio::select! {
            biased;
            cause = stop.wait() => Some(cause),
            () = stages.wait_for(|stage| !stage.is_extended()).map(drop) => None,
            kept = timeout(hold, self.delivery.keep()) => return self.report(kept.ok()),
        };

        let is_abandoned = cause == Some(StopReason::Owner) || *stages.borrow() == Stage::LoopEnded;

        // Python ends loops and frees variables before it closes the client. Only that close tells a stop from a crash.
        tokio::select! {
            biased;
            () = stages.wait_for(|stage| !stage.awaits_client()).map(drop) => {}
            closed = timeout(visibility, stop.client_closed()) => cause = closed.ok().flatten(),
        }

        // The program may have caught an exception, and may end with `sys.exit(1)`. In doubt, the attempt counts.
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

    /// Logs why the extensions have ended. `None` stands for the end of the hold.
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
    /// A delivery that a task of its own extends.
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

    /// A delivery that its worker extends.
    pub(crate) fn for_worker(connection: &Connection, delivery: topics::Delivery) -> Self {
        let held = TrackedDelivery::new(delivery, Stage::HandedOut);
        Self(connection.own((held, connection.lifeline())))
    }

    pub(crate) fn get(&self) -> Result<&topics::Delivery> {
        Ok(&self.0.get()?.0.delivery)
    }

    /// A call that ends the delivery. After any other error than `Conflict` it is still kept, so the caller can try again.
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
    /// Marks it as the application's, and returns its message, attempts and id.
    fn hand_out(&self) -> Result<(Message, u32, String)> {
        let (held, _) = self.0.get()?;
        held.stage.send_replace(Stage::HandedOut);
        Ok((message((*held.delivery).clone()), held.delivery.attempts, held.delivery.id().to_string()))
    }

    /// Marks it as one of the last that its consumer has handed out.
    fn custody(&self) -> Result<Custody> {
        let held = Arc::clone(&self.0.get()?.0);
        let custody = Custody(ProcessLocal::new(self.0.runtime, held));
        custody.change(|stage| if stage == Stage::HandedOut { Stage::Latest } else { stage });
        Ok(custody)
    }

    /// Whether the runtime still extends it.
    #[getter]
    fn is_kept(&self) -> Result<bool> {
        Ok(!self.0.get()?.1.is_finished())
    }

    /// Ends the runtime's extensions, which would undo one that the application has chosen.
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
            // The application's own clean-up must not fail because the runtime was quicker.
            _ if *self.0.get()?.0.stage.borrow() == Stage::Returned => Ok(Call::done(async { Ok(()) })),
            _ => self.end(async |delivery| delivery.release().await),
        }
    }

    fn fail(&self, failure: Failure) -> Result<Call> {
        self.end(async |delivery| delivery.fail(nack_of(failure)).await)
    }
}

/// Tells the runtime what becomes of the code that has a delivery. Unlike a [`Delivery`], it does not keep the message hidden.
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
    /// Its consumer is asked for further deliveries.
    fn supersede(&self) {
        self.change(|_| Stage::HandedOut);
    }

    /// Its loop has ended.
    fn leave(&self) {
        self.change(|_| Stage::LoopEnded);
    }

    /// Its consumer is closed: cleanly, or with a generator whose caller may have crashed.
    fn close(&self, is_clean: bool) {
        self.change(|_| Stage::Closed { is_clean });
    }

    /// An exception has closed its consumer: a failure, or a request to stop.
    ///
    /// Only the delivery whose loop it has ended is given up. Other threads may still work on the rest.
    fn interrupt(&self, has_failed: bool) {
        self.change(|stage| match stage {
            Stage::LoopEnded if has_failed => Stage::Finished,
            Stage::LoopEnded => Stage::Returned,
            _ if has_failed => Stage::AttemptCounted,
            _ => Stage::Unstarted,
        });
    }
}
