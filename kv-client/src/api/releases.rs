//! Tracks the background tasks that release dropped locks, registrations and claimed jobs, so that
//! [`Client::close`](crate::Client::close) can wait for them.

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

/// Maximum age at which a failure to release a lock or message in the background is still reported to the application.
/// With default settings, the lock or the message's lease has expired after this time anyway.
const FAILURE_AGE_MAX: Duration = Duration::from_secs(30);

/// Tracks the background tasks that release dropped locks and claimed messages, for a client and all its clones. Each
/// task has its own deadline.
#[derive(Default)]
pub(crate) struct Releases {
    state: Mutex<State>,
    all_ended: Notify,
}

#[derive(Default)]
struct State {
    running: usize,
    /// The latest unreported failure to release a lock or message in the background, and when it occurred.
    failure: Option<(Error, Instant)>,
}

impl Releases {
    /// Spawns `release` as a background task and tracks it until it finishes.
    pub(crate) fn spawn(
        self: &Arc<Self>,
        runtime: &Handle,
        release: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        let running = Running::begin(self);
        runtime.spawn(release.map(|result| running.end(result)).boxed());
    }

    /// Runs `call`, which acquires a lock or claims messages, in a separate task, so that it can't be cancelled
    /// halfway. If the caller drops the returned future, the task still finishes. Its result is then dropped, which
    /// releases the lock or messages.
    pub(crate) fn shield<F>(
        self: &Arc<Self>,
        call: F,
    ) -> impl Future<Output = std::result::Result<F::Output, JoinError>> + use<F>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        Shielded { task: Some(tokio::spawn(call)), runtime: Handle::current(), releases: Arc::clone(self) }.join()
    }

    /// Waits until all background releases have finished. Fails if `deadline` passes first, or if a release failed
    /// recently.
    pub(crate) async fn finish(&self, deadline: Instant) -> Result<()> {
        // Register for the notification before reading the count, to avoid a lost wakeup.
        let all_ended = self.all_ended.notified();
        let is_any_running = lock(&self.state).running > 0;
        if is_any_running && timeout_at(deadline, all_ended).await.is_err() {
            let message = "a lock or a job was not released in time; it becomes available when it expires";
            return Err(Error::not_applied(ErrorKind::Timeout, message).with_outcome(Outcome::Unknown));
        }

        match lock(&self.state).failure.take() {
            Some((error, at)) if at.elapsed() < FAILURE_AGE_MAX => Err(error),
            _ => Ok(()),
        }
    }
}

/// A guard that marks one background release of a lock or message as in progress. Dropping the guard decrements the
/// count of such releases, so the count stays correct even if the runtime shuts down.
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
        // These errors aren't failures: a lost lock or a job in a deleted topic doesn't need to be released.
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

/// A handle to a task that acquires a lock or claims messages, and must run to completion. If the handle is dropped
/// early, the task finishes in the background and releases what it acquired, and `Client::close` waits for it.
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
        // Dropping the result starts the actual release before this placeholder finishes, so the count never drops to
        // zero in between.
        if let Some(task) = self.task.take() {
            self.releases.spawn(&self.runtime, task.map(drop).map(Ok));
        }
    }
}
