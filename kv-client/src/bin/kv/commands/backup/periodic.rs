//! `backup URL --every INTERVAL`: takes backups periodically until interrupted by a signal.
//!
//! Each run reconnects to the cluster and reopens the store, just as a scheduled job would. It therefore picks up
//! renewed certificates and detects a missing mount, and holds neither the store's lock nor memory between runs.
//!
//! Until the first backup succeeds, usage errors and permission errors terminate the command. After that the options
//! are known to be valid, so the same errors must have a cause that can be fixed, such as an expired certificate, and
//! the backup is retried.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep};

use super::{
    session::{Session, exit_with_state},
    take::{NO_BACKUP_MESSAGE, check_pruned, print_result},
};
use crate::{
    options::Common,
    output::{Output, exit::Exit},
    signals,
};
use kv_client::{
    ErrorKind,
    backup::{BackupOptions, Error, Store, Taken},
};
use kv_common::text;

/// Maximum time between prunes during periodic backups. Pruning lists every file and reads every manifest, so most runs
/// skip it.
const PRUNE_INTERVAL: Duration = Duration::from_mins(5);
/// Maximum delay before a failed backup is retried.
const RETRY_AFTER: Duration = Duration::from_mins(1);

/// The settings shared by all runs of a `kv backup --every` command.
pub(super) struct PeriodicBackup<'a> {
    pub(super) common: &'a Common,
    pub(super) session: &'a Session,
    pub(super) url: &'a str,
    pub(super) options: &'a BackupOptions,
}

/// Tracks when `kv backup --every` last pruned the backup store, and how many backups it has taken since.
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
            // `last_prune` is only set again on success, so the run after a failure lists the whole store. A quick run
            // would not find the files that the failed run already uploaded.
            let recent = last_prune.take().filter(|last| last.is_recent(self.options.retention.last));

            let result = self.session.with_progress(self.take_one(recent.is_some(), has_cluster_failed)).await;
            let has_failed = result.is_err();
            has_cluster_failed = matches!(result, Err(RunError::Other(Error::Cluster(_))));
            match result {
                Ok(taken) => {
                    has_succeeded = true;
                    match print_result(&taken, output) {
                        Ok(()) => {}
                        // A closed pipe is permanent, but other output errors, such as a full disk, can be fixed.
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
                Err(RunError::Abandoned(error)) => return Err(exit_with_state(NO_BACKUP_MESSAGE)(error)),
                Err(RunError::Setup(error)) if !has_succeeded => {
                    return Err(exit_with_state(NO_BACKUP_MESSAGE)(error));
                }
                Err(RunError::Setup(error) | RunError::Other(error)) => {
                    let state = "No backup was made. Earlier ones are intact, and this command tries again.";
                    let _exit_code = exit_with_state(state)(error).report();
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
        let taken = if is_quick {
            store.back_up_quickly(&client, self.options).await
        } else {
            store.back_up(&client, self.options).await
        };
        taken.map_err(|error| if store.is_source_abandoned() { RunError::Abandoned(error) } else { error.into() })
    }
}

/// Returns the delay between the end of one backup run and the start of the next. A failure is always followed by a
/// delay, even if the run overran the interval, so that other commands get a chance to lock the store.
fn delay(interval: Duration, run_time: Duration, has_failed: bool) -> Duration {
    if has_failed { interval.min(RETRY_AFTER) } else { interval.saturating_sub(run_time) }
}

impl LastPrune {
    /// Returns the pruning state after a successful backup that started at `began`. Pass `None` for `recent` if the
    /// backup pruned the store, which resets the state. Otherwise pass the previous state, whose count of backups since
    /// the last prune is incremented.
    fn after_run(recent: Option<Self>, began: Instant) -> Self {
        recent.map_or(Self { began, runs_since: 0 }, |last| Self { runs_since: last.runs_since + 1, ..last })
    }

    /// Returns whether the last prune is recent enough for the next backup to skip pruning. Pruning is due after
    /// `PRUNE_INTERVAL`, or sooner if the store could otherwise exceed twice the `--keep` limit, `keep`.
    fn is_recent(self, keep: usize) -> bool {
        self.began.elapsed() < PRUNE_INTERVAL && (keep == 0 || self.runs_since + 1 < keep)
    }
}

/// Why a periodic backup run failed.
enum RunError {
    /// A usage error, or the cluster denied permission.
    Setup(Error),
    /// The nodes were left out when the cluster was recovered from a loss of quorum.
    Abandoned(Error),
    Other(Error),
}

impl From<Error> for RunError {
    fn from(error: Error) -> Self {
        match &error {
            Error::Invalid(_) => Self::Setup(error),
            // An `Invalid` error from the cluster is not a setup error, because nodes also return it during a restore.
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
