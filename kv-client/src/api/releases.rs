//! The releases of locks and jobs that run in the background after a drop. [`Client::close`](crate::Client::close) waits
//! for them.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use tokio::{
    runtime::Handle,
    sync::Notify,
    task::{JoinError, JoinHandle},
    time::{Instant, timeout_at},
};

use crate::{
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        poison::lock,
    },
    net::spawned_future::runtime_ended,
};

/// A failure is reported for so long. By default, the lock or the job is free afterwards anyway.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// The releases of a client and its clones. Each ends by its own deadline.
#[derive(Default)]
pub(crate) struct Releases {
    state: Mutex<State>,
    all_ended: Notify,
}

#[derive(Default)]
struct State {
    running: usize,
    /// The last failure that was not reported yet, and its time.
    failure: Option<(Error, Instant)>,
}

impl Releases {
    /// Runs a release in the background.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        runtime: &Handle,
        release: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        let running = Running::begin(self);
        runtime.spawn(release.map(|result| running.end(result)).boxed());
    }

    /// Runs a call that takes a lock or jobs to its end, in a task. If the caller is gone by then, the result is dropped,
    /// which releases them.
    pub(crate) fn shield<F>(
        self: &Arc<Self>,
        call: F,
    ) -> impl Future<Output = std::result::Result<F::Output, JoinError>> + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        Shielded { task: Some(tokio::spawn(call)), runtime: Handle::current(), releases: Arc::clone(self) }.join()
    }

    /// Waits until none is running.
    pub(crate) async fn finish(&self, deadline: Instant) -> Result<()> {
        // The wait begins before the count is read, so that an end in between is not missed.
        let all_ended = self.all_ended.notified();
        let is_any_running = lock(&self.state).running > 0;
        if is_any_running && timeout_at(deadline, all_ended).await.is_err() {
            let message = "a lock or a job was not released in time; it is free once its own time has ended";
            return Err(Error::not_applied(ErrorKind::Timeout, message).with_outcome(Outcome::Unknown));
        }

        match lock(&self.state).failure.take() {
            Some((error, at)) if at.elapsed() < FAILURE_AGE_MAX => Err(error),
            _ => Ok(()),
        }
    }
}

/// Counts a release until it is dropped, which the end of its runtime does too.
struct Running {
    releases: Arc<Releases>,
    failure: Option<Error>,
}

impl Running {
    fn begin(releases: &Arc<Releases>) -> Self {
        lock(&releases.state).running += 1;
        Self { releases: Arc::clone(releases), failure: Some(runtime_ended().with_outcome(Outcome::Unknown)) }
    }

    fn end(mut self, result: Result<()>) {
        // A lock that was lost, or the job of a deleted topic, needs no release.
        self.failure = result.err().filter(|error| !matches!(error.kind(), ErrorKind::Conflict | ErrorKind::NotFound));
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = lock(&self.releases.state);
        state.running -= 1;
        if let Some(error) = self.failure.take() {
            state.failure = Some((error, Instant::now()));
        }
        if state.running == 0 {
            self.releases.all_ended.notify_waiters();
        }
    }
}

/// A task that counts as a release once its caller has left it.
struct Shielded<T: Send + 'static> {
    task: Option<JoinHandle<T>>,
    runtime: Handle,
    releases: Arc<Releases>,
}

impl<T: Send> Shielded<T> {
    async fn join(mut self) -> std::result::Result<T, JoinError> {
        let joined = self.task.as_mut().expect("only its end takes the task").await;
        self.task = None;
        joined
    }
}

impl<T: Send> Drop for Shielded<T> {
    fn drop(&mut self) {
        // The drop of the result begins the real release before this one ends, so the count has no gap.
        if let Some(task) = self.task.take() {
            self.releases.spawn(&self.runtime, task.map(drop).map(Ok));
        }
    }
}
