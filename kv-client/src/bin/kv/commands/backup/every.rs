//! `backup URL --every INTERVAL`: takes one backup after the other, until a signal comes.
//!
//! Each run connects and opens the store anew, as that of a timer would. So it finds renewed certificates and a missing
//! mount, and holds neither the store's lock nor memory until the next.

use std::time::Duration;

use futures_util::FutureExt;
use kv_client::{ErrorKind, text};
use tokio::time::{Instant, sleep};

use super::{
    session::{Session, stopped},
    take::{NOT_MADE, check_pruned, tell},
};
use crate::{
    backup::{BackupOptions, Error, Store, Taken},
    options::Common,
    output::{Output, exit::Exit},
    signals,
};

/// A prune lists all files and reads all manifests, so most runs do without.
const PRUNE_EVERY: Duration = Duration::from_secs(5 * 60);
/// A failed run is repeated after so long, unless the next one is due sooner.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The backups of one command.
pub(super) struct Series<'a> {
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

impl Series<'_> {
    pub(super) async fn run(&self, interval: Duration, output: &Output) -> Result<(), Exit> {
        let tracker = self.session.options.tracker.clone();
        let mut signal = tokio::spawn(signals::interrupted().map(move |()| tracker.interrupt()));
        let mut last_prune: Option<LastPrune> = None;
        let mut has_succeeded = false;
        loop {
            let began = Instant::now();
            // Only a success puts it back. A quick run would not find the files that a failed one has copied.
            let recent = last_prune.take().filter(|last| last.is_recent(self.options.retention.last));
            let mut pause_max = interval;

            match self.session.follow(self.take_one(recent.is_some(), has_succeeded)).await {
                Ok(taken) => {
                    has_succeeded = true;
                    tell(&taken, output)?;
                    match check_pruned(&taken, self.options) {
                        Ok(()) => last_prune = Some(LastPrune::after_run(recent, began)),
                        Err(_) if signal.is_finished() => {}
                        Err(failure) => _ = failure.report(),
                    }
                }
                Err(Failed::ForNow(Error::Interrupted)) => return Ok(()),
                Err(Failed::ForGood(error)) => return Err(stopped(NOT_MADE)(error)),
                Err(Failed::ForNow(error)) => {
                    stopped("No backup was made. Earlier ones are whole, and this command tries again.")(error)
                        .report();
                    pause_max = RETRY_AFTER;
                }
            }

            tokio::select! {
                biased;
                _ = &mut signal => return Ok(()),
                () = sleep(interval.saturating_sub(began.elapsed()).min(pause_max)) => {}
            }
        }
    }

    async fn take_one(&self, is_quick: bool, has_succeeded: bool) -> Result<Taken, Failed> {
        let connected = tokio::select! {
            connected = self.common.builder().connect() => connected,
            () = signals::interrupted() => return Err(Error::Interrupted.into()),
        };
        let client = connected.map_err(|error| match error.kind() {
            // Once the address has worked, this is a certificate that is just being renewed.
            ErrorKind::Invalid if !has_succeeded => Failed::ForGood(error.into()),
            _ => Error::Cluster(error).into(),
        })?;

        let store = Store::create(self.url, self.session.options.clone()).await?;
        if is_quick {
            Ok(store.back_up_quickly(&client, self.options).await?)
        } else {
            Ok(store.back_up(&client, self.options).await?)
        }
    }
}

impl LastPrune {
    /// Counts a run, which has pruned unless there was a recent prune.
    fn after_run(recent: Option<Self>, began: Instant) -> Self {
        recent.map_or(Self { began, runs_since: 0 }, |last| Self { runs_since: last.runs_since + 1, ..last })
    }

    /// Whether the next run may do without a prune. A store never gets more than twice the backups of `--keep`.
    fn is_recent(self, keep: usize) -> bool {
        self.began.elapsed() < PRUNE_EVERY && (keep == 0 || self.runs_since + 1 < keep)
    }
}

/// A run that has made no backup.
enum Failed {
    /// Wrong usage, or a denial by the cluster.
    ForGood(Error),
    ForNow(Error),
}

impl From<Error> for Failed {
    fn from(error: Error) -> Self {
        match &error {
            Error::Invalid(_) => Self::ForGood(error),
            // Not so for the nodes' `Invalid`, which they also answer during a restore.
            Error::Cluster(cause) if cause.kind() == ErrorKind::Denied => Self::ForGood(error),
            _ => Self::ForNow(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
