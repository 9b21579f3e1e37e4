//! A future that goes on while its owner does not poll it, and ends as soon as its owner drops it.
//!
//! An aborted task is not enough, since it lives until its runtime next turns to it. A dropped write could then still be
//! sent, behind the owner's next write.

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

/// A future that a task polls.
pub(crate) struct SpawnedFuture<T> {
    future: Weak<Mutex<Option<BoxFuture<'static, Result<T>>>>>,
    task: JoinHandle<Result<T>>,
    outcome_if_cancelled: Outcome,
}

impl<T: Send + 'static> SpawnedFuture<T> {
    /// Starts the future. If the runtime ends first, the error has this outcome.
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

/// The error of a call whose task was cut off.
pub(crate) fn runtime_ended() -> Error {
    Error::not_applied(ErrorKind::Unavailable, "the Tokio runtime in which the call began has ended")
}
