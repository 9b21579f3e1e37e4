//! Frees the disk blocks of large deleted files on a background thread, so that neither the WAL nor checkpoints have to
//! wait.
//!
//! This matters on file systems that discard freed blocks synchronously, where each MiB can take the device half a
//! millisecond.
//!
//! A file is unlinked immediately, but keeps its blocks while it is open. After a crash, the OS frees them.
//!
//! Invariant: a deleted file is only closed, never truncated, because a program such as `cp` or `tar` may still be
//! reading it.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    sync::{Arc, Mutex},
    thread,
};

use super::DataPath;
use crate::support::{locks::lock, open_files::open_files_max};

/// Minimum size of a deleted file that is freed in the background. Smaller files are freed immediately.
const LARGE_BYTES: u64 = 2 * 1024 * 1024;
/// Maximum number of deleted files queued for background freeing, further capped at a sixteenth of the open file limit.
/// When the queue is full, callers free their files synchronously.
const WAITING_FILES_MAX: u64 = 256;
/// Minimum disk headroom for freeing a deleted file in the background, in bytes. The headroom is the free space minus
/// the total size of the files that are waiting to be freed. With less headroom, the file is freed synchronously.
const FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;

/// The process-wide queue of deleted files. It is shared because the WALs and checkpoints of all nodes in the process
/// may need each other's disk space.
static RECLAIMER: Reclaimer = Reclaimer::new();

/// Removes a file, or a directory and all its contents. Succeeds if the path does not exist.
pub(super) fn remove(path: &DataPath) -> io::Result<()> {
    let removed = path.lstat().and_then(|stat| {
        if !stat.kind.is_dir() {
            return path.remove_file();
        }
        path.list()?.iter().try_for_each(|name| remove(&path.join(name)))?;
        path.remove_empty_directory()
    });
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Closes a handle to a deleted file. Large files are closed in the background where possible, since closing the last
/// handle frees the file's blocks.
pub(super) fn free(file: impl Into<Arc<File>>) {
    let file = file.into();
    if file.metadata().is_ok_and(|metadata| metadata.len() >= LARGE_BYTES) {
        let free_bytes = rustix::fs::fstatvfs(&file).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        RECLAIMER.free(file, free_bytes, WAITING_FILES_MAX.min(open_files_max() / 16));
    }
}

/// Runs `call`. If it fails because the disk is full, frees all deleted files that are still queued and retries once.
pub(super) fn with_freed_space(mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    match call() {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            RECLAIMER.free_all();
            call()
        }
        done => done,
    }
}

/// A queue of files that were unlinked but are still open, so their disk blocks are not freed yet.
struct Reclaimer {
    /// The deleted files whose handles are waiting to be closed, which frees their disk space. The first entry stays in
    /// the queue while its file is being closed.
    waiting: Mutex<VecDeque<PendingFile>>,
    /// Held by the thread that is currently freeing the queued files.
    freeing: Mutex<()>,
}

struct PendingFile {
    file: Option<Arc<File>>,
    bytes: u64,
}

impl Reclaimer {
    const fn new() -> Self {
        Self { waiting: Mutex::new(VecDeque::new()), freeing: Mutex::new(()) }
    }

    fn free(&'static self, file: Arc<File>, free_bytes: u64, files_max: u64) {
        let bytes = file.metadata().map_or(0, |metadata| metadata.len());
        let mut waiting = lock(&self.waiting);
        let held_bytes = bytes + waiting.iter().map(|other| other.bytes).sum::<u64>();
        if waiting.len() as u64 >= files_max || free_bytes < held_bytes + FREE_BYTES_MIN {
            drop(waiting);
            return drop(file);
        }

        // The background thread exits when the queue is empty, so the first file needs a new thread.
        let is_first = waiting.is_empty();
        waiting.push_back(PendingFile { file: Some(file), bytes });
        drop(waiting);
        if is_first && thread::Builder::new().name("free-files".to_owned()).spawn(|| self.free_all()).is_err() {
            self.free_all();
        }
    }

    /// Frees all queued files, and also waits for any that another thread is currently freeing.
    fn free_all(&self) {
        let _freeing = lock(&self.freeing);
        let mut next = lock(&self.waiting).front_mut().and_then(|first| first.file.take());
        while let Some(file) = next {
            drop(file);

            let mut waiting = lock(&self.waiting);
            waiting.pop_front();
            next = waiting.front_mut().and_then(|first| first.file.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;

    fn large_file() -> (Arc<File>, Weak<File>) {
        let file = Arc::new(tempfile::tempfile().unwrap());
        file.set_len(2 * LARGE_BYTES).unwrap();
        let watch = Arc::downgrade(&file);
        (file, watch)
    }

    fn is_open(file: &Weak<File>) -> bool {
        file.strong_count() > 0
    }

    #[test]
    fn a_removed_file_stays_intact_for_its_reader() {
        let (file, watch) = large_file();
        let reader = file.try_clone().unwrap();

        free(file);
        RECLAIMER.free_all();
        assert!(!is_open(&watch));
        assert_eq!(reader.metadata().unwrap().len(), 2 * LARGE_BYTES);
    }

    #[test]
    fn a_caller_frees_a_file_itself_only_if_space_or_descriptors_are_short() {
        static SLOW: Reclaimer = Reclaimer::new();
        const SPACE_FOR_ONE: u64 = FREE_BYTES_MIN + 2 * LARGE_BYTES;

        let busy_device = lock(&SLOW.freeing);
        let files = [SPACE_FOR_ONE, SPACE_FOR_ONE, u64::MAX, u64::MAX].map(|free_bytes| {
            let (file, watch) = large_file();
            SLOW.free(file, free_bytes, 2);
            watch
        });
        assert_eq!(files.each_ref().map(is_open), [true, false, true, false]);

        drop(busy_device);
        while files.iter().any(is_open) {
            thread::yield_now();
        }
    }

    #[test]
    fn a_write_to_a_full_disk_gets_the_space_of_removed_files() {
        let (file, watch) = large_file();
        lock(&RECLAIMER.waiting).push_back(PendingFile { file: Some(file), bytes: 2 * LARGE_BYTES });

        with_freed_space(|| if is_open(&watch) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }).unwrap();
    }
}
