//! Prints a run's events and failures as they happen, and checks the calls of all tasks.
//!
//! A failed call fails the run, unless it was in flight during the [`KILL_WINDOW`]. A `Conflict` is a valid response,
//! but is not progress: each task needs a successful call every [`PROGRESS_TIMEOUT`], except in quiet spells.

use std::{
    collections::BTreeMap,
    fmt::Display,
    fs::File,
    io::{self, Write},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use kv_client::{Error, ErrorKind};
use kv_tests::workloads::data::{Observer, TaskId};
use tokio::time::Instant;

/// Time after a kill in which the shards elect new leaders, and calls may fail.
const KILL_WINDOW: Duration = Duration::from_secs(5);
/// Maximum time between two successful calls of a task.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(45);

/// Collects the calls and failures of a run.
#[derive(Debug)]
pub(crate) struct Monitor {
    began: Instant,
    /// The deadline of the tasks' calls.
    pub(crate) deadline: Duration,
    log: File,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    totals: Totals,
    /// For each running task, the time of its last successful call, or of its first call if none succeeded.
    progress: BTreeMap<TaskId, Instant>,
    killed_at: Option<Instant>,
    is_quiet: bool,
}

/// The counts of a run so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) calls: u64,
    /// Number of calls that failed because of the kill.
    pub(crate) excused: u64,
    pub(crate) failures: u64,
    pub(crate) first_failure: Option<String>,
}

impl Monitor {
    /// Creates a monitor that prints to standard output and to `log`.
    pub(crate) fn new(log: File, deadline: Duration) -> Self {
        Self { began: Instant::now(), deadline, log, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    pub(crate) fn totals(&self) -> Totals {
        self.state().totals.clone()
    }

    /// Prints a line as it is. Write errors are ignored, so that a closed pipe doesn't abort the run.
    pub(crate) fn print(&self, line: &str) {
        let _logged = writeln!(&self.log, "{line}");
        // The test runner doesn't capture direct writes, so the unit tests' expected failures would look real.
        if !cfg!(test) {
            let _printed = writeln!(io::stdout(), "{line}");
        }
    }

    /// Returns the time of day in UTC, as the nodes' logs have it, and the time since the run began.
    pub(crate) fn timestamp(&self) -> String {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        format!("{:02}:{:02}:{:02} {:6.1} s", now / 3_600 % 24, now / 60 % 60, now % 60, self.elapsed().as_secs_f64())
    }

    /// Prints a message with the current time.
    pub(crate) fn log(&self, message: impl Display) {
        self.print(&format!("{}  {message}", self.timestamp()));
    }

    /// Prints a violated requirement, and fails the run.
    pub(crate) fn fail(&self, message: impl Display) {
        self.log(format_args!("FAILURE: {message}"));
        let totals = &mut self.state().totals;
        totals.failures += 1;
        totals.first_failure.get_or_insert_with(|| format!("at {} s, {message}", self.elapsed().as_secs()));
    }

    /// Reports the failure of an operation that has just returned after at most `duration`. This fails the run unless
    /// the operation overlapped the kill window.
    pub(crate) fn fail_unless_killed(&self, duration: Duration, message: impl Display) {
        let killed_at = self.state().killed_at;
        if killed_at.is_some_and(|at| at.elapsed() <= KILL_WINDOW + duration) {
            self.state().totals.excused += 1;
            self.log(format_args!("during the kill: {message}"));
        } else {
            self.fail(message);
        }
    }

    /// Records the result of a call that must succeed, even without a `Conflict`. Returns the response if it did.
    pub(crate) fn require<T>(&self, task: TaskId, result: kv_client::Result<T>) -> Option<T> {
        self.call_returned(task, result.as_ref().err());
        match result {
            Err(error) if error.kind() == ErrorKind::Conflict => self.fail(format_args!("{task}: {error}")),
            result => return result.ok(),
        }
        None
    }

    /// Opens the window in which calls may fail.
    pub(crate) fn record_kill(&self) {
        self.state().killed_at = Some(Instant::now());
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.state().is_quiet
    }

    /// Starts or ends a quiet spell. The tasks' progress timeouts restart when it ends.
    pub(crate) fn set_quiet(&self, is_quiet: bool) {
        let mut state = self.state();
        if state.is_quiet {
            state.progress.values_mut().for_each(|at| *at = Instant::now());
        }
        state.is_quiet = is_quiet;
    }

    /// Starts a task's progress timeout before its first call.
    pub(crate) fn expect_progress(&self, task: TaskId) {
        self.state().progress.insert(task, Instant::now());
    }

    /// Reports each task whose progress timeout has expired, and restarts that timeout.
    pub(crate) fn check_progress(&self) {
        if self.is_quiet() {
            return;
        }
        let is_starved = |_: &TaskId, at: &mut Instant| at.elapsed() > PROGRESS_TIMEOUT;
        let starved: Vec<_> = self.state().progress.extract_if(.., is_starved).collect();
        for (task, at) in starved {
            self.fail(format_args!("{task} made no progress for {} s", at.elapsed().as_secs()));
            self.expect_progress(task);
        }
    }
}

impl Observer for Monitor {
    fn call_returned(&self, task: TaskId, error: Option<&Error>) {
        let mut state = self.state();
        state.totals.calls += 1;
        let progress = state.progress.entry(task).or_insert_with(Instant::now);
        if error.is_none() {
            *progress = Instant::now();
        }
        drop(state);

        if let Some(error) = error.filter(|error| error.kind() != ErrorKind::Conflict) {
            let message = format_args!("{task}: a call failed as {:?}, {:?}: {error}", error.kind(), error.outcome());
            self.fail_unless_killed(self.deadline, message);
        }
    }

    fn task_finished(&self, task: TaskId) {
        self.state().progress.remove(&task);
    }
}

#[cfg(test)]
mod tests {
    use kv_client::{DEADLINE_DEFAULT, testing::MemoryKv};
    use tokio::time::advance;

    use super::*;

    fn monitor() -> Monitor {
        Monitor::new(tempfile::tempfile().unwrap(), DEADLINE_DEFAULT)
    }

    fn task(number: usize) -> TaskId {
        TaskId { workload: "test", number }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_may_only_fail_during_the_kill() {
        let error = MemoryKv::new().client().put("", "an empty key is invalid").await.unwrap_err();
        let monitor = monitor();
        monitor.call_returned(task(0), Some(&error));
        monitor.record_kill();
        advance(KILL_WINDOW + DEADLINE_DEFAULT).await;
        monitor.call_returned(task(0), Some(&error));
        assert_eq!(monitor.totals().failures, 1);

        advance(Duration::from_millis(1)).await;
        monitor.call_returned(task(0), Some(&error));
        assert_eq!(monitor.totals().failures, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_with_only_conflicts_starves_although_others_progress() {
        let client = MemoryKv::new().client();
        client.put("taken", "").await.unwrap();
        let conflict = client.put("taken", "").if_absent().await.unwrap_err();
        let monitor = monitor();
        monitor.call_returned(task(2), None);
        monitor.task_finished(task(2));
        for _ in 0..3 {
            monitor.call_returned(task(0), None);
            monitor.call_returned(task(1), Some(&conflict));
            advance(PROGRESS_TIMEOUT / 2).await;
            monitor.check_progress();
        }
        assert_eq!(monitor.totals().failures, 1);
        assert!(monitor.totals().first_failure.unwrap().contains("test task 1 made no progress"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_quiet_spell_needs_no_progress() {
        let monitor = monitor();
        monitor.expect_progress(task(0));
        monitor.set_quiet(true);
        advance(2 * PROGRESS_TIMEOUT).await;
        monitor.check_progress();
        monitor.set_quiet(false);
        monitor.check_progress();
        assert_eq!(monitor.totals().failures, 0);
    }
}
