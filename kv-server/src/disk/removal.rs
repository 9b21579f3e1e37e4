//! Frees the blocks of large files on a thread of its own, so that neither the log nor checkpoints wait.
//!
//! That matters where the file system discards freed blocks at once: each MiB can take the device half a millisecond.
//!
//! A file loses its name at once, and keeps its blocks while it is open. After a crash the system frees them.
//!
//! Invariant: a file is only closed, never truncated. A program such as `cp` or `tar` may still be reading it.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    sync::{Arc, Mutex},
    thread,
};

use super::DataPath;
use crate::support::{locks::lock, open_files::open_files_max};

/// A smaller file is freed at once.
const LARGE_BYTES: u64 = 2 * 1024 * 1024;
/// Files that wait to be freed, but at most a sixteenth of those that may be open. Callers free further ones themselves.
const WAITING_FILES_MAX: u64 = 256;
/// Callers do so too unless the disk has this much more free space than the waiting files hold.
const FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;

/// One for the process, since the logs and checkpoints of all its nodes may need each other's space.
static RECLAIMER: Reclaimer = Reclaimer::new();

/// Removes a file, or a directory with all below it. It is no error if there is none.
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

/// Closes a handle of a removed file, which may be the last one.
pub(super) fn free(file: impl Into<Arc<File>>) {
    let file = file.into();
    if file.metadata().is_ok_and(|metadata| metadata.len() >= LARGE_BYTES) {
        let free_bytes = rustix::fs::fstatvfs(&file).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        RECLAIMER.free(file, free_bytes, WAITING_FILES_MAX.min(open_files_max() / 16));
    }
}

/// Makes a call. If it finds the disk full, makes it once more after all removed files are freed.
pub(super) fn with_freed_space(mut call: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    match call() {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            RECLAIMER.free_all();
            call()
        }
        done => done,
    }
}

/// The files that have lost their names, but not yet their blocks.
struct Reclaimer {
    /// The first stays here while it is being freed.
    waiting: Mutex<VecDeque<PendingFile>>,
    /// Held by the thread that is freeing them.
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

        // A thread ends when it finds no file, so the first one needs a new thread.
        let is_first = waiting.is_empty();
        waiting.push_back(PendingFile { file: Some(file), bytes });
        drop(waiting);
        if is_first && thread::Builder::new().name("free-files".to_owned()).spawn(|| self.free_all()).is_err() {
            self.free_all();
        }
    }

    /// Returns when no file is left, also none that another thread has begun to free.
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
    fn a_removed_file_stays_whole_for_its_reader() {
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
