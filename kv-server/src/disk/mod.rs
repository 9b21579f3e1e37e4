//! Implements kv-core's disk traits with real files, and manages the data directory.
//!
//! Every error message includes the path and the OS error.
//!
//! Invariant: a failed write or sync is never retried, because the contents of the disk are unknown afterwards. The
//! caller stops the node. The only exception is a full disk. In that case, the write is first retried once after
//! reclaiming the space of removed files. If it still fails, the partially written checkpoint or next WAL segment is
//! removed and created again later.
//!
//! Invariant: a failed system call says nothing about whether a file exists. Only the errors recognized by
//! [`is_absent`] mean that it is missing.
//!
//! The server doesn't use `io_uring`. In experiments, it only moved the CPU time of a sync to kernel worker threads.
//!
//! Files aren't written with `O_DIRECT` either, which would have saved at most 13 % of a put's CPU time when it was
//! tried. It would hide missing syncs from the tests, whose simulated power failures discard only the page cache. Nor
//! is it needed to keep the disk's request queue short: a node achieves that by syncing frequently while it writes a
//! checkpoint.

mod copies;
mod data_path;
mod directory;
mod file_store;
mod files;
mod guard;
mod log;
mod markers;
mod next_segment;
mod offline_directory;
mod page_cache;
mod permissions;
mod promises;
mod read_ahead;
mod removal;
mod set_aside;
mod stored;

use std::{fs, io, path::Path, thread, time::Duration};

use kv_common::text::shown_path;
use kv_core::disk::{DiskError, DiskErrorKind};
use rustix::io::Errno;

pub(crate) use self::directory::{HOST_MEMBERS_MAX, exists, member_directory, stored_members};
pub use kv_core::bootstrap::DATA_FORMAT;

pub(crate) use self::{
    copies::open_unshared,
    data_path::{DataPath, FileId, Probe, Stat},
    directory::{LIMITS_PATH, starts_error},
    file_store::KeyIndex,
    guard::{CHECK_INTERVAL, FileGuard, GuardedFiles, GuardedLog, Inventory},
    promises::honor_lease_promises,
    stored::SLED_CACHE_BYTES,
};
pub(crate) use crate::disk::offline_directory::OfflineDirectory;

pub use self::{
    directory::{DataDirectory, DirectoryError},
    files::RealFiles,
    log::RealLog,
    stored::IndexStore,
};

/// Converts an I/O error into a `DiskError` whose message names the attempted operation and the path, and adds advice
/// where possible.
fn disk_error(what: &str, path: &Path, error: &io::Error) -> DiskError {
    let kind = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskErrorKind::Full,
        io::ErrorKind::NotFound => DiskErrorKind::NotFound,
        _ => DiskErrorKind::Io,
    };
    let hint = match error.kind() {
        io::ErrorKind::PermissionDenied => "; the user that runs the node must be allowed to read and write there",
        io::ErrorKind::ReadOnlyFilesystem => {
            "; the file system is read-only: check the system log, the disk may be failing"
        }
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
            "; something else has that name: choose another path"
        }
        _ if is_too_many_open_files(error) => "; too many files are open: raise the limit (ulimit -n)",
        _ if error.raw_os_error() == Some(EIO) => "; check the system log, the disk may be failing",
        _ => "",
    };
    DiskError::new(kind, format!("could not {what} {}: {error}{hint}", shown_path(path)))
}

/// The error number for a device I/O failure, which is the same on every Unix.
const EIO: i32 = 5;

/// Checks whether a retry may succeed later, because the system only ran out of disk space, memory or file descriptors.
fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{OutOfMemory, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | OutOfMemory) || is_too_many_open_files(error)
}

/// Checks whether an error means that the path does not exist.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
        || error.raw_os_error() == Some(Errno::LOOP.raw_os_error())
}

/// Converts a "path does not exist" error into `Ok(None)`, and propagates all other errors.
fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_absent(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Checks whether an error means that the process or the system ran out of file descriptors.
fn is_too_many_open_files(error: &io::Error) -> bool {
    [Errno::MFILE, Errno::NFILE].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

/// Maximum number of retries when opening a file fails because too many files are open. At one retry per
/// `OPEN_RETRY_DELAY`, this totals ten seconds. Without retries, the failure would make a checkpoint appear corrupt or,
/// for a WAL segment, stop the node.
const OPEN_ATTEMPTS_MAX: u32 = 100;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs `call`, which opens a file, and retries it with a delay while it fails because too many files are open.
fn retry_open<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..OPEN_ATTEMPTS_MAX {
        match call() {
            Err(error) if is_too_many_open_files(&error) => thread::sleep(OPEN_RETRY_DELAY),
            done => return done,
        }
    }
    call()
}

/// Returns the total size of the replicas' files in a node's `checkpoints` directory. Other entries, such as the
/// `lost+found` of a dedicated disk, are ignored and need not be readable.
fn checkpoint_bytes(checkpoints: &Path) -> Result<u64, DiskError> {
    bytes_below(checkpoints, |name| name.strip_prefix('r').is_some_and(|number| number.parse::<u64>().is_ok()))
}

/// Returns the total size of the files in or below those entries of a directory whose names match `is_counted`, or 0 if
/// the directory does not exist.
fn bytes_below(directory: &Path, is_counted: fn(&str) -> bool) -> Result<u64, DiskError> {
    let unlisted = |error| disk_error("list", directory, &error);
    let mut bytes = 0;
    for entry in if_present(fs::read_dir(directory)).map_err(unlisted)?.into_iter().flatten() {
        let entry = entry.map_err(unlisted)?;
        if is_counted(&entry.file_name().to_string_lossy()) {
            let metadata = entry.metadata().map_err(|error| disk_error("look at", &entry.path(), &error))?;
            bytes += if metadata.is_dir() { bytes_below(&entry.path(), |_| true)? } else { metadata.len() };
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opening_a_file_waits_only_while_too_many_are_open() {
        let mut calls = 0;
        let opened = retry_open(|| {
            calls += 1;
            if calls < 3 { Err(Errno::MFILE.into()) } else { Ok(calls) }
        });
        assert_eq!(opened.unwrap(), 3);
        let mut calls = 0;
        let refused: io::Result<()> = retry_open(|| {
            calls += 1;
            Err(Errno::NOSPC.into())
        });
        assert!(refused.is_err_and(|error| is_transient(&error)));
        assert_eq!(calls, 1);
    }

    #[test]
    fn disk_errors_say_what_to_do() {
        let message_of = |error: io::Error| disk_error("open", Path::new("data/1/lock"), &error).message;
        assert!(message_of(io::ErrorKind::PermissionDenied.into()).contains("must be allowed"));
        assert!(message_of(io::ErrorKind::ReadOnlyFilesystem.into()).contains("is read-only"));
        assert!(message_of(io::Error::from_raw_os_error(EIO)).contains("the system log"));
        assert!(message_of(io::ErrorKind::NotFound.into()).starts_with("could not open data/1/lock: "));
    }
}
