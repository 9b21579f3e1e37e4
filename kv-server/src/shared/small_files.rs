//! Writes the small files of the data directory while the node runs: the starts, the map and the users.

use std::sync::{Arc, Mutex};

use kv_core::disk::{DiskError, DiskErrorKind};
use tokio::task::spawn_blocking;

use crate::{disk::RealFiles, support::locks::lock};

/// The data directory, from the node's start until its end. Clones share it, and write one after the other.
#[derive(Clone, Debug, Default)]
pub(crate) struct SmallFiles(Arc<Mutex<Option<RealFiles>>>);

impl SmallFiles {
    /// Allows writes to this directory.
    pub(super) fn open(&self, files: RealFiles) {
        *lock(&self.0) = Some(files);
    }

    /// Waits for a running write and allows no more, since another process may use the directory after that. Returns the
    /// directory if it was open.
    pub(super) fn close(&self) -> Option<RealFiles> {
        lock(&self.0).take()
    }

    /// Writes on a thread that may wait for the disk. False if the disk has no room or the node is ending.
    pub(super) async fn write(
        &self,
        write: impl FnOnce(&mut RealFiles) -> Result<(), DiskError> + Send + 'static,
    ) -> Result<bool, DiskError> {
        let files = Arc::clone(&self.0);
        let written = spawn_blocking(move || {
            let mut files = lock(&files);
            match files.as_mut().map(write) {
                None => Ok(false),
                Some(Err(error)) if error.kind == DiskErrorKind::Full => Ok(false),
                Some(written) => written.map(|()| true),
            }
        });
        // The task is cancelled only when the runtime ends, and with it the node.
        written.await.unwrap_or(Ok(false))
    }
}
