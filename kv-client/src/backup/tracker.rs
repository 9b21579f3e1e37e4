//! Lets another task monitor and interrupt the operations on a backup store.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use tokio::sync::watch;

use super::error::{Error, Result};
use crate::model::poison::lock;

/// Maximum number of buffered warnings that the caller has not yet taken. Any more are only logged.
const WARNINGS_MAX: usize = 1_024;

/// A handle for monitoring and interrupting the operations on a [`Store`](super::Store). Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Tracker {
    progress: Arc<Mutex<Progress>>,
    warnings: Arc<Mutex<Warnings>>,
    is_interrupted: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Warnings {
    untaken: Vec<String>,
    /// Warnings already issued in the operation's current phase. Used to suppress duplicates, since the same problem
    /// can occur for every file.
    issued: BTreeSet<String>,
}

/// The progress of an operation on a backup store.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Progress {
    /// A human-readable name for the current phase, such as "copying".
    pub doing: &'static str,
    /// Number of bytes processed so far in the current phase.
    pub done_bytes: u64,
    /// Total number of bytes to process in the current phase.
    pub total_bytes: u64,
}

impl Tracker {
    /// Returns the progress of the current operation.
    #[must_use]
    pub fn progress(&self) -> Progress {
        *lock(&self.progress)
    }

    /// Returns and clears the warnings issued since the previous call. Each is a human-readable message for an
    /// operator, and is also logged with `tracing`.
    #[must_use]
    pub fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.warnings).untaken)
    }

    /// Interrupts the store's running operation, and makes all later operations fail too. An interrupted backup
    /// releases the store's lock before it returns. If a backup's future is dropped instead, the lock blocks other
    /// backups for a minute.
    pub fn interrupt(&self) {
        self.is_interrupted.send_replace(true);
    }

    pub(super) fn begin(&self, doing: &'static str, total_bytes: u64) {
        *lock(&self.progress) = Progress { doing, done_bytes: 0, total_bytes };
        lock(&self.warnings).issued.clear();
    }

    pub(super) fn expect_more(&self, bytes: u64) {
        lock(&self.progress).total_bytes += bytes;
    }

    pub(super) fn warn(&self, warning: impl Into<String>) {
        let warning = warning.into();
        let mut warnings = lock(&self.warnings);
        if !warnings.issued.insert(warning.clone()) {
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

    /// Runs `work` to completion. If the tracker is interrupted first, drops `work` and returns `Error::Interrupted`.
    pub(super) async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_interrupted = self.is_interrupted.subscribe();
        tokio::select! {
            biased;
            _ = is_interrupted.wait_for(|is_so| *is_so) => Err(Error::Interrupted),
            result = work => result,
        }
    }
}
