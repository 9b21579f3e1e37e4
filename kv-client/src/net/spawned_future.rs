//! A future that makes progress even when its owner doesn't poll it, and is cancelled synchronously when its owner
//! drops it.
//!
//! Aborting a task is not enough, because the task stays alive until its runtime next schedules it. A dropped write
//! could then still be sent, after the owner's next write.

use std::{
    future::poll_fn,
    panic::resume_unwind,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll, ready},
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{runtime::Handle, task::JoinHandle};

use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    poison::lock,
};

/// A handle to a future that runs in its own task. Dropping the handle drops the future immediately.
pub(crate) struct SpawnedFuture<T> {
    future: Weak<Mutex<Option<BoxFuture<'static, Result<T>>>>>,
    task: JoinHandle<Result<T>>,
    outcome_if_cancelled: Outcome,
}

impl<T: Send + 'static> SpawnedFuture<T> {
    /// Spawns `future` on `runtime`. If the runtime shuts down before the future completes, the result is an error with
    /// `outcome_if_cancelled` as its outcome.
    pub(crate) fn spawn(
        runtime: &Handle,
        outcome_if_cancelled: Outcome,
        future: BoxFuture<'static, Result<T>>,
    ) -> Self {
        let shared = Arc::new(Mutex::new(Some(future)));
        let future = Arc::downgrade(&shared);
        let task = runtime.spawn(poll_fn(move |context| {
            lock(&shared).as_mut().map_or(Poll::Pending, |future| future.poll_unpin(context))
        }));
        Self { future, task, outcome_if_cancelled }
    }
}

impl<T> Future for SpawnedFuture<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        Poll::Ready(match ready!(self.task.poll_unpin(context)) {
            Ok(result) => result,
            Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
            Err(_) => Err(runtime_ended().with_outcome(self.outcome_if_cancelled)),
        })
    }
}

impl<T> Drop for SpawnedFuture<T> {
    fn drop(&mut self) {
        if let Some(future) = self.future.upgrade() {
            *lock(&future) = None;
            self.task.abort();
        }
    }
}

/// Returns the error for a call whose task was cancelled because its runtime shut down.
pub(crate) fn runtime_ended() -> Error {
    Error::not_applied(ErrorKind::Unavailable, "the Tokio runtime in which the call began has shut down")
}
