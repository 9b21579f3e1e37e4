//! Writes and guards the small files of the data directory while the node runs: the starts, the map and the users.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use kv_core::disk::{DiskError, DiskErrorKind};
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    disk::{CHECK_INTERVAL, FileGuard, GuardedFiles},
    support::locks::lock,
};

/// The data directory, from the node's start until its end. Clones share it, and write one after the other.
#[derive(Clone)]
pub(crate) struct SmallFiles {
    guard: Arc<FileGuard>,
    open: Arc<Mutex<Option<GuardedFiles>>>,
}

impl fmt::Debug for SmallFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SmallFiles").finish_non_exhaustive()
    }
}

impl SmallFiles {
    pub(super) fn new(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        Ok(Self { guard: Arc::clone(guard), open: Arc::new(Mutex::new(Some(GuardedFiles::small(guard)?))) })
    }

    /// The files, for the writes of a node that starts.
    pub(crate) fn at_start(&self) -> GuardedFiles {
        lock(&self.open).clone().expect("only a node that has begun closes them")
    }

    /// Waits for a running write and allows no more, since another process may use the directory after that. Returns the
    /// directory if it was open.
    pub(super) fn close(&self) -> Option<GuardedFiles> {
        let files = lock(&self.open).take()?;
        if self.guard.needs_final_check() {
            self.guard.check_directory();
            files.check_all();
        }
        Some(files)
    }

    /// Writes lost files back for as long as the node runs.
    pub(crate) async fn check_periodically(self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let files = self.clone();
            let _ends = spawn_blocking(move || files.check()).await;
        }
    }

    fn check(&self) {
        if let Some(files) = &*lock(&self.open) {
            self.guard.check_directory();
            files.check();
        }
    }

    /// Writes a file on a thread that may wait for the disk. False if the disk has no room, the directory is
    /// gone for now, or the node is ending.
    pub(super) async fn write(
        &self,
        write: impl FnOnce(&mut GuardedFiles) -> Result<(), DiskError> + Send + 'static,
    ) -> Result<bool, DiskError> {
        let open = Arc::clone(&self.open);
        let written = spawn_blocking(move || {
            let Some(files) = &mut *lock(&open) else { return Ok(false) };
            match write(files) {
                Err(error) if error.kind != DiskErrorKind::Io => Ok(false),
                written => written.map(|()| true),
            }
        });
        // The task is cancelled only when the runtime ends, and with it the node.
        written.await.unwrap_or(Ok(false))
    }
}
