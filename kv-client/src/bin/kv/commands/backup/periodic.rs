//! `backup URL --every INTERVAL`: takes one backup after the other, until a signal comes.
//!
//! Each run connects and opens the store anew, as that of a timer would. So it finds renewed certificates and a missing
//! mount, and holds neither the store's lock nor memory until the next.
//!
//! Until the first backup succeeds, wrong usage and a denial end the command. After that, the options are known to be
//! right, so the same errors come from something that can be repaired, such as an expired certificate.

use std::time::Duration;

use futures_util::FutureExt;
use kv_client::{ErrorKind, text};
use tokio::time::{Instant, sleep};

use super::{
    session::{Session, stopped},
    take::{NOT_MADE, check_pruned, print_result},
};
use crate::{
    backup::{BackupOptions, Error, Store, Taken},
    options::Common,
    output::{Output, exit::Exit},
    signals,
};

/// A prune lists all files and reads all manifests, so most runs do without.
const PRUNE_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Maximum delay between a failed run and its retry.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The backups of one command.
pub(super) struct PeriodicBackup<'a> {
    pub(super) common: &'a Common,
    pub(super) session: &'a Session,
    pub(super) url: &'a str,
    pub(super) options: &'a BackupOptions,
}

/// The last run that pruned.
#[derive(Clone, Copy)]
struct LastPrune {
    began: Instant,
    runs_since: usize,
}

pub(super) fn interval(typed: &str) -> Result<Duration, String> {
    match text::duration(typed)? {
        Duration::ZERO => Err("write a time above 0, such as 10s".to_owned()),
        interval => Ok(interval),
    }
}

impl PeriodicBackup<'_> {
    pub(super) async fn run(&self, interval: Duration, output: &Output) -> Result<(), Exit> {
        let tracker = self.session.options.tracker.clone();
        let mut signal = tokio::spawn(signals::interrupted().map(move |()| tracker.interrupt()));
        let mut last_prune: Option<LastPrune> = None;
        let mut has_succeeded = false;
        let mut has_cluster_failed = false;
        loop {
            let began = Instant::now();
            // Only a success puts it back. A quick run would not find the files that a failed one has copied.
            let recent = last_prune.take().filter(|last| last.is_recent(self.options.retention.last));

            let result = self.session.with_progress(self.take_one(recent.is_some(), has_cluster_failed)).await;
            let has_failed = result.is_err();
            has_cluster_failed = matches!(result, Err(RunError::Other(Error::Cluster(_))));
            match result {
                Ok(taken) => {
                    has_succeeded = true;
                    match print_result(&taken, output) {
                        Ok(()) => {}
                        // A closed pipe never reopens, but a full disk can be cleared.
                        Err(Exit::OutputClosed) => return Err(Exit::OutputClosed),
                        Err(failure) => _ = failure.report(),
                    }
                    match check_pruned(&taken, self.options) {
                        Ok(()) => last_prune = Some(LastPrune::after_run(recent, began)),
                        Err(_) if signal.is_finished() => {}
                        Err(failure) => _ = failure.report(),
                    }
                }
                Err(RunError::Other(Error::Interrupted)) => return Ok(()),
                Err(RunError::Setup(error)) if !has_succeeded || is_abandoned(&error) => {
                    return Err(stopped(NOT_MADE)(error));
                }
                Err(RunError::Setup(error) | RunError::Other(error)) => {
                    stopped("No backup was made. Earlier ones are whole, and this command tries again.")(error)
                        .report();
                }
            }

            tokio::select! {
                biased;
                _ = &mut signal => return Ok(()),
                () = sleep(delay(interval, began.elapsed(), has_failed)) => {}
            }
        }
    }

    async fn take_one(&self, is_quick: bool, has_cluster_failed: bool) -> Result<Taken, RunError> {
        let connected = tokio::select! {
            connected = self.common.builder().connect() => connected,
            () = signals::interrupted() => return Err(Error::Interrupted.into()),
        };
        let client = connected.map_err(|error| match error.kind() {
            ErrorKind::Invalid => RunError::Setup(error.into()),
            _ => Error::Cluster(error).into(),
        })?;

        let store = Store::create(self.url, self.session.options.clone()).await?;
        if has_cluster_failed {
            store.wait_for_cluster(&client).await?;
        }
        if is_quick {
            Ok(store.back_up_quickly(&client, self.options).await?)
        } else {
            Ok(store.back_up(&client, self.options).await?)
        }
    }
}

/// Returns the time from the end of a run to the next. Even a slow failure is followed by a delay, in which other
/// commands can lock the store.
fn delay(interval: Duration, run_time: Duration, has_failed: bool) -> Duration {
    if has_failed { interval.min(RETRY_AFTER) } else { interval.saturating_sub(run_time) }
}

/// Returns whether the cluster was recovered without these nodes, which is permanent.
fn is_abandoned(error: &Error) -> bool {
    matches!(error, Error::Invalid(what) if what.contains("recovered without them"))
}

impl LastPrune {
    /// Counts a run, which has pruned unless there was a recent prune.
    fn after_run(recent: Option<Self>, began: Instant) -> Self {
        recent.map_or(Self { began, runs_since: 0 }, |last| Self { runs_since: last.runs_since + 1, ..last })
    }

    /// Whether the next run may do without a prune. A store never gets more than twice the backups of `--keep`.
    fn is_recent(self, keep: usize) -> bool {
        self.began.elapsed() < PRUNE_INTERVAL && (keep == 0 || self.runs_since + 1 < keep)
    }
}

/// A run that has made no backup.
enum RunError {
    /// Wrong usage, or a denial by the cluster.
    Setup(Error),
    Other(Error),
}

impl From<Error> for RunError {
    fn from(error: Error) -> Self {
        match &error {
            Error::Invalid(_) => Self::Setup(error),
            // Not so for the nodes' `Invalid`, which they also answer during a restore.
            Error::Cluster(cause) if cause.kind() == ErrorKind::Denied => Self::Setup(error),
            _ => Self::Other(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_longer_than_the_interval_is_followed_by_a_delay() {
        let secs = Duration::from_secs;
        assert_eq!(delay(secs(10), secs(60), true), secs(10));
        assert_eq!(delay(secs(3_600), secs(60), true), RETRY_AFTER);
        assert_eq!(delay(secs(10), secs(3), false), secs(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_prune_is_due_after_five_minutes_however_many_runs_came_between() {
        let mut last = LastPrune::after_run(None, Instant::now());
        for _ in 0..29 {
            sleep(Duration::from_secs(10)).await;
            assert!(last.is_recent(360));
            last = LastPrune::after_run(Some(last), Instant::now());
        }

        sleep(Duration::from_secs(10)).await;
        assert!(!last.is_recent(360));
        assert!(!last.is_recent(0));
    }
}
