//! Writes and guards the small files of the data directory while the node runs: the starts, the map and the users.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use kv_core::{
    disk::{DiskError, DiskErrorKind},
    founding::IDENTITY_PATH,
};
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    disk::{CHECK_INTERVAL, FileGuard, RealFiles, SmallCopies},
    support::locks::lock,
};

/// The data directory, from the node's start until its end. Clones share it, and write one after the other.
#[derive(Clone)]
pub(crate) struct SmallFiles {
    guard: Arc<FileGuard>,
    open: Arc<Mutex<Option<(RealFiles, SmallCopies)>>>,
}

impl fmt::Debug for SmallFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SmallFiles").finish_non_exhaustive()
    }
}

impl SmallFiles {
    pub(super) fn new(guard: &Arc<FileGuard>) -> Self {
        Self { guard: Arc::clone(guard), open: Arc::default() }
    }

    /// Allows writes to this directory.
    pub(super) fn open(&self, files: RealFiles) {
        *lock(&self.open) = Some((files, SmallCopies::new(Arc::clone(&self.guard))));
    }

    /// Guards the identity too. It never changes once the node is in a cluster.
    pub(crate) fn guard_identity(&self) {
        if let Some((_, copies)) = &mut *lock(&self.open) {
            copies.keep(IDENTITY_PATH);
        }
    }

    /// Waits for a running write and allows no more, since another process may use the directory after that. Returns the
    /// directory if it was open.
    pub(super) fn close(&self) -> Option<RealFiles> {
        let (files, mut copies) = lock(&self.open).take()?;
        if self.guard.checks_at_the_end() {
            copies.check();
        }
        Some(files)
    }

    /// Writes lost files back for as long as the node runs.
    pub(crate) async fn keep_checking(self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let open = Arc::clone(&self.open);
            let _ends = spawn_blocking(move || lock(&open).iter_mut().for_each(|(_, copies)| copies.check())).await;
        }
    }

    /// Writes the file `name` on a thread that may wait for the disk. False if the disk has no room, the directory is
    /// gone for now, or the node is ending.
    pub(super) async fn write(
        &self,
        name: &'static str,
        write: impl FnOnce(&mut RealFiles) -> Result<(), DiskError> + Send + 'static,
    ) -> Result<bool, DiskError> {
        let open = Arc::clone(&self.open);
        let written = spawn_blocking(move || {
            let Some((files, copies)) = &mut *lock(&open) else { return Ok(false) };
            copies.check();
            match write(files) {
                Err(error) if error.kind != DiskErrorKind::Io => return Ok(false),
                written => written?,
            }
            Ok(copies.keep(name))
        });
        // The task is cancelled only when the runtime ends, and with it the node.
        written.await.unwrap_or(Ok(false))
    }
}
