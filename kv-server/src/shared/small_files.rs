//! Writes and guards the small metadata files in the data directory while the node runs, such as the start history, the
//! shard map and the user table.

use std::sync::{Arc, Mutex};

use kv_core::disk::{DiskError, DiskErrorKind};
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    disk::{CHECK_INTERVAL, FileGuard, GuardedFiles},
    support::locks::lock,
};

/// A handle for writing the small metadata files in the data directory, valid until the node stops. Clones share the
/// same state, and their writes are serialized.
#[derive(Clone)]
pub(crate) struct SmallFiles {
    guard: Arc<FileGuard>,
    open: Arc<Mutex<Option<GuardedFiles>>>,
}

impl SmallFiles {
    pub(super) fn new(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        Ok(Self { guard: Arc::clone(guard), open: Arc::new(Mutex::new(Some(GuardedFiles::small(guard)?))) })
    }

    /// Returns direct access to the files, for synchronous writes during startup.
    pub(crate) fn at_start(&self) -> GuardedFiles {
        lock(&self.open).clone().expect("only a node that has begun closes them")
    }

    /// Waits for any write in progress and prevents further writes, because another process may take over the data
    /// directory afterwards. Returns the files, or `None` if they were already closed.
    pub(super) fn close(&self) -> Option<GuardedFiles> {
        let files = lock(&self.open).take()?;
        if self.guard.needs_final_check() {
            self.guard.check_directory();
            files.check_all();
        }
        Some(files)
    }

    /// Periodically checks for lost metadata files and restores them. Runs for the lifetime of the node.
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

    /// Runs `write` on a blocking thread. Returns `false` if the disk is full, the directory is temporarily missing, or
    /// the node is stopping.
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
        // The task is only cancelled when the runtime shuts down, which means that the node is stopping.
        written.await.unwrap_or(Ok(false))
    }
}
