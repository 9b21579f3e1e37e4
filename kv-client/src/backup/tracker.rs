//! Follows the work on a store from another task, and interrupts it.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use kv_client::admin::backup_calls::lock;
use tokio::sync::watch;

use super::error::{Error, Result};

/// So many warnings wait to be taken. Further ones are only logged.
const WARNINGS_MAX: usize = 1_024;

/// Follows and interrupts the calls on one [`Store`](super::Store). Its clones are the same tracker.
#[derive(Clone, Debug, Default)]
pub struct Tracker {
    progress: Arc<Mutex<Progress>>,
    warnings: Arc<Mutex<Warnings>>,
    is_interrupted: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Warnings {
    untaken: Vec<String>,
    /// Those of the present step of a call, which may meet the same thing in each of its files.
    given: BTreeSet<String>,
}

/// How far a call is.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Progress {
    /// A word for people, such as "copying".
    pub doing: &'static str,
    /// Bytes of files that are done.
    pub done_bytes: u64,
    /// Bytes of all files.
    pub total_bytes: u64,
}

impl Tracker {
    /// The progress now.
    #[must_use]
    pub fn progress(&self) -> Progress {
        *lock(&self.progress)
    }

    /// The warnings since the last call, as sentences for an operator. They are also logged with `tracing`.
    #[must_use]
    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.warnings).untaken)
    }

    /// Ends the running call and all later ones. A backup frees the store first; one that is only dropped keeps other
    /// backups out for a minute.
    pub fn interrupt(&self) {
        self.is_interrupted.send_replace(true);
    }

    pub(super) fn begin(&self, doing: &'static str, total_bytes: u64) {
        *lock(&self.progress) = Progress { doing, done_bytes: 0, total_bytes };
        lock(&self.warnings).given.clear();
    }

    pub(super) fn expect_more(&self, bytes: u64) {
        lock(&self.progress).total_bytes += bytes;
    }

    pub(super) fn warn(&self, warning: impl Into<String>) {
        let warning = warning.into();
        let mut warnings = lock(&self.warnings);
        if !warnings.given.insert(warning.clone()) {
            return;
        }
        tracing::warn!("{warning}");
        if warnings.untaken.len() < WARNINGS_MAX {
            warnings.untaken.push(warning);
        }
    }

    pub(super) fn add(&self, bytes: usize) {
        lock(&self.progress).done_bytes += bytes as u64;
    }

    /// Does the work, or drops it at an interruption.
    pub(super) async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_interrupted = self.is_interrupted.subscribe();
        tokio::select! {
            biased;
            _ = is_interrupted.wait_for(|is_so| *is_so) => Err(Error::Interrupted),
            result = work => result,
        }
    }
}
