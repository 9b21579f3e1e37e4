//! Frees the blocks of large files on a thread of its own, so that neither the log nor checkpoints wait. It frees them
//! in pieces, so that syncs of the log get their turn at the device in between.
//!
//! That matters where the file system discards freed blocks at once: each MiB can take the device half a millisecond.
//!
//! A file loses its name at once, and keeps its blocks while it is open. After a crash the system frees them.
//!
//! *Limit*: a file system with a journal gathers the discards until its next commit, so the pieces may be joined again.
//! A sync after each piece would prevent that, but cost a commit each, also on the many disks that discard nothing.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{Arc, Mutex},
    thread,
};

use super::{may_pass, read_directory};
use crate::support::{locks::lock, open_files::open_files_max};

/// A file gives back so many bytes at a time.
const TRUNCATION_BYTES: u64 = 2 * 1024 * 1024;
/// Files that wait to be freed, but at most a sixteenth of those that may be open. Callers free further ones themselves.
const WAITING_FILES_MAX: u64 = 256;
/// Callers do so too unless the disk has this much more free space than the waiting files hold.
const FREE_BYTES_MIN: u64 = 1024 * 1024 * 1024;

/// One for the process, since the logs and checkpoints of all its nodes may need each other's space.
static RECLAIMER: Reclaimer = Reclaimer::new();

/// Opens a file that must stay readable after [`remove`] has taken its name.
pub(super) fn open_to_keep(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    // On a file system without locks, `remove` gets no lock either.
    let _has_no_locks = file.try_lock_shared();
    Ok(file)
}

/// Removes a file, or a directory with all below it. It is no error if there is none.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let removed = fs::symlink_metadata(path).and_then(|metadata| {
        if !metadata.is_dir() {
            return remove_file(path, metadata.len());
        }
        read_directory(path)?.try_for_each(|entry| remove(&entry?.path()))?;
        fs::remove_dir(path)
    });
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Removes a file of this size. If it has no other name and no [reader](open_to_keep), frees its blocks piece by piece.
fn remove_file(path: &Path, bytes: u64) -> io::Result<()> {
    let large = (bytes > TRUNCATION_BYTES).then(|| OpenOptions::new().write(true).open(path));
    fs::remove_file(path)?;

    let (Some(Ok(file)), Some(Ok(directory))) = (large, path.parent().map(File::open)) else { return Ok(()) };

    // Without the sync a power cut could bring the name back, with half a file. That holds too if the file is only
    // freed later, when it loses another name.
    match directory.sync_all() {
        Err(error) if may_pass(&error) => return Ok(()),
        synced => synced?,
    }

    free(file);
    Ok(())
}

/// Takes the last handle of a file. Its removal must be synced, or a power cut could bring half of it back.
pub(super) fn free(file: File) {
    if is_unused(&file) {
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
    /// Each with its size. The first stays here while it is being freed.
    waiting: Mutex<VecDeque<(Arc<File>, u64)>>,
    /// Held by the thread that is freeing them.
    freeing: Mutex<()>,
}

impl Reclaimer {
    const fn new() -> Self {
        Self { waiting: Mutex::new(VecDeque::new()), freeing: Mutex::new(()) }
    }

    fn free(&'static self, file: File, free_bytes: u64, files_max: u64) {
        let bytes = file.metadata().map_or(0, |metadata| metadata.len());
        let mut waiting = lock(&self.waiting);
        let held_bytes = bytes + waiting.iter().map(|(_, bytes)| bytes).sum::<u64>();
        if waiting.len() as u64 >= files_max || free_bytes < held_bytes + FREE_BYTES_MIN {
            drop(waiting);
            return free_in_pieces(&file, bytes);
        }

        // A thread ends when it finds no file, so the first one needs a new thread.
        let is_first = waiting.is_empty();
        waiting.push_back((Arc::new(file), bytes));
        drop(waiting);
        if is_first && thread::Builder::new().name("free-files".to_owned()).spawn(|| self.free_all()).is_err() {
            self.free_all();
        }
    }

    /// Returns when no file is left, also none that another thread has begun to free.
    fn free_all(&self) {
        let _freeing = lock(&self.freeing);
        let mut next = lock(&self.waiting).front().cloned();
        while let Some((file, bytes)) = next {
            free_in_pieces(&file, bytes);

            let mut waiting = lock(&self.waiting);
            waiting.pop_front();
            next = waiting.front().cloned();
        }
    }
}

fn is_unused(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.nlink() == 0) && file.try_lock().is_ok()
}

fn free_in_pieces(file: &File, bytes: u64) {
    // Closing the file frees the last piece, and after a failure all that are left.
    let mut lengths = (1..bytes.div_ceil(TRUNCATION_BYTES)).rev().map(|pieces| pieces * TRUNCATION_BYTES);
    let _freed_at_once = lengths.try_for_each(|length| file.set_len(length));
}

#[cfg(test)]
mod tests {
    use kv_core::disk::{LogDisk, SegmentNumber};

    use super::*;
    use crate::disk::RealLog;

    #[test]
    fn a_removed_file_shrinks_unless_it_has_a_reader_or_another_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let bytes = 3 * TRUNCATION_BYTES;
        let left_beside = |other_use: &dyn Fn() -> Option<File>| {
            let file = File::create(&path).unwrap();
            file.set_len(bytes).unwrap();
            let _reader = other_use();

            remove(&path).unwrap();
            assert!(!path.exists());
            RECLAIMER.free_all();
            file.metadata().unwrap().len()
        };

        assert_eq!(left_beside(&|| None), TRUNCATION_BYTES);
        assert_eq!(left_beside(&|| Some(open_to_keep(&path).unwrap())), bytes);
        assert_eq!(left_beside(&|| fs::hard_link(&path, path.with_extension("link")).map(|()| None).unwrap()), bytes);
    }

    #[test]
    fn a_caller_frees_a_file_itself_only_if_space_or_descriptors_are_short() {
        static SLOW: Reclaimer = Reclaimer::new();
        const BYTES: u64 = 2 * TRUNCATION_BYTES;
        let is_whole = |file: &File| file.metadata().unwrap().len() == BYTES;

        let busy_device = lock(&SLOW.freeing);
        let files = [FREE_BYTES_MIN + BYTES, FREE_BYTES_MIN + BYTES, u64::MAX, u64::MAX].map(|free_bytes| {
            let file = tempfile::tempfile().unwrap();
            file.set_len(BYTES).unwrap();
            SLOW.free(file.try_clone().unwrap(), free_bytes, 2);
            file
        });
        assert_eq!(files.each_ref().map(is_whole), [true, false, true, false]);

        drop(busy_device);
        while files.iter().any(is_whole) {
            thread::yield_now();
        }
    }

    #[test]
    fn a_write_to_a_full_disk_gets_the_space_of_removed_files() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(2 * TRUNCATION_BYTES).unwrap();
        lock(&RECLAIMER.waiting).push_back((Arc::new(file.try_clone().unwrap()), 2 * TRUNCATION_BYTES));

        let is_full = || file.metadata().unwrap().len() > TRUNCATION_BYTES;
        with_freed_space(|| if is_full() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }).unwrap();
    }

    #[test]
    fn segments_and_the_files_of_a_directory_are_freed_in_pieces() {
        let root = tempfile::tempdir().unwrap();
        let mut log = RealLog::open(root.path().join("log")).unwrap();
        let [first, second] = [1, 2].map(SegmentNumber).map(|segment| {
            log.create(segment, TRUNCATION_BYTES + 512).unwrap();
            File::open(log.path(segment)).unwrap()
        });

        log.remove(SegmentNumber(1)).unwrap();
        assert_eq!(log.segments().unwrap().len(), 1, "a crash leaves no short segment");
        remove(root.path()).unwrap();
        assert!(!root.path().exists());

        RECLAIMER.free_all();
        assert_eq!([first, second].map(|file| file.metadata().unwrap().len()), [TRUNCATION_BYTES; 2]);
    }
}
