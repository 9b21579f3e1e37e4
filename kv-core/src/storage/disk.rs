//! The disk as the algorithm needs it: segments of the log, immutable files, and the key index.
//!
//! The shell implements these three traits on real files. The simulator implements them on a disk that loses, tears and
//! corrupts data. Nothing is durable before the matching sync has returned `Ok`. All calls are synchronous, and made on
//! the log thread and the checkpoint thread. The exceptions are [`StateStore::get`] and
//! [`StateStore::scan_in_turn`], which a turn may call at the same time.
//!
//! Invariant: a failed write or sync stops the process and is never retried, because the content of the disk is then
//! unknown. The exception is a full disk, if nothing depends on the file yet, as with a checkpoint or a peer's files:
//! then the file is removed, and written again later.
//!
//! *Caveat*: a disk that reports a sync which it has not done can lose votes and acknowledged writes. The node can't
//! notice that.

use bytes::Bytes;

pub use super::{
    lookup::{Lookup, NotRead, OwnedSpan},
    span::{Scanned, Span, StoreError},
    store::{Change, Replaced, StateStore},
};

/// The kind of a disk error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskErrorKind {
    /// The disk is full, or another program is in the way of a new file. A later attempt may succeed.
    Full,
    /// There is no such file.
    NotFound,
    /// The device or the file system failed.
    Io,
}

/// A failed call to a disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DiskError {
    /// The kind of the error.
    pub kind: DiskErrorKind,
    /// The operation that failed, with the system's error, for people.
    pub message: String,
}

impl DiskError {
    /// An error with its message.
    pub fn new(kind: DiskErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// The number of a log segment, which is also its file's name. Numbers only grow: a segment that is reused gets a new
/// one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentNumber(pub u64);

/// The directory of the log: segments of one fixed size.
pub trait LogDisk {
    /// All segments with their sizes in bytes, ascending by number.
    ///
    /// # Errors
    /// If the directory can't be read.
    fn segments(&mut self) -> Result<Vec<(SegmentNumber, u64)>, DiskError>;

    /// Starts to prepare the next [`LogDisk::create`] with this number of bytes in the background, unless that has been
    /// started. Returns `true` once that call will be quick; a disk that prepares nothing always does. No segment
    /// exists before the call.
    ///
    /// # Errors
    /// `Full` if there is no room.
    fn prepare(&mut self, bytes: u64) -> Result<bool, DiskError> {
        let _ = bytes;
        Ok(true)
    }

    /// Makes a segment of `bytes` zeros: allocated, written, synced, and its name synced in the directory.
    ///
    /// # Errors
    /// `Full` if there is no room; then no segment of that number is left behind.
    fn create(&mut self, segment: SegmentNumber, bytes: u64) -> Result<(), DiskError>;

    /// Renames an old segment to a new number, without changing its content, and syncs the directory.
    ///
    /// # Errors
    /// If it can't be renamed or the directory can't be synced.
    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError>;

    /// Removes a segment and syncs the directory. Its space may be freed later, but in time for a [`LogDisk::create`].
    ///
    /// # Errors
    /// If it can't be removed or the directory can't be synced.
    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError>;

    /// Fills `into` with the bytes from `offset` on.
    ///
    /// # Errors
    /// If not all of them can be read.
    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError>;

    /// Writes within the segment's size. Not durable before [`LogDisk::sync`].
    ///
    /// # Errors
    /// If it can't be written completely. The disk's content is then unknown.
    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Makes all earlier writes to the segment durable.
    ///
    /// # Errors
    /// If it can't. The disk's content is then unknown, and a second sync would prove nothing.
    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError>;

    /// Makes the directory's names durable.
    ///
    /// # Errors
    /// If it can't.
    fn sync_directory(&mut self) -> Result<(), DiskError>;
}

/// A directory tree of few files. Paths are relative, with `/` between names. All files are written once and never
/// changed, except for the one with the starts of the directory ([`crate::membership::identity::STARTS_PATH`]).
pub trait FileDisk: FileSource {
    /// Names of the files and directories in a directory, sorted; empty if it does not exist.
    ///
    /// # Errors
    /// If it can't be read.
    fn list(&mut self, directory: &str) -> Result<Vec<String>, DiskError>;

    /// Makes a directory and its parents, and syncs their names. The names of existing directories are synced too, the
    /// first time that this handle meets them: an earlier process may have been stopped before it did so, and a power
    /// failure would then remove everything that was written into them since.
    ///
    /// # Errors
    /// If it can't.
    fn create_directory(&mut self, directory: &str) -> Result<(), DiskError>;

    /// Writes at an offset, making the file if it does not exist. Not durable before [`FileDisk::sync`] and, for a new
    /// file's name, [`FileDisk::sync_directory`].
    ///
    /// # Errors
    /// `Full` if there is no room.
    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Makes a file's bytes durable. Like [`FileDisk::forget_cached`], it also makes later reads come from the device
    /// and not from the system's cache, so that reading back shows what is on the disk.
    ///
    /// # Errors
    /// If it can't. The disk's content is then unknown.
    fn sync(&mut self, path: &str) -> Result<(), DiskError>;

    /// Drops a file's synced bytes from the system's cache, so that the next read comes from the device. Does nothing
    /// for a disk without a cache, or where the system does not support it.
    ///
    /// # Errors
    /// If the file can't be opened.
    fn forget_cached(&mut self, path: &str) -> Result<(), DiskError> {
        let _ = path;
        Ok(())
    }

    /// Does the same for the next `bytes` bytes of a caller that reads a file from its start, and leaves most of the
    /// rest in the cache.
    ///
    /// # Errors
    /// If the file can't be opened.
    fn forget_cached_part(&mut self, path: &str, offset: u64, bytes: u64) -> Result<(), DiskError> {
        let _ = (path, offset, bytes);
        Ok(())
    }

    /// Makes a directory's names durable.
    ///
    /// # Errors
    /// If it can't.
    fn sync_directory(&mut self, directory: &str) -> Result<(), DiskError>;

    /// Reads up to `bytes_max` bytes from `offset`; fewer only at the end of the file.
    ///
    /// # Errors
    /// `NotFound`, or `Io`.
    fn read(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError>;

    /// A file's size in bytes; `None` if it does not exist.
    ///
    /// # Errors
    /// If it can't be determined.
    fn size(&mut self, path: &str) -> Result<Option<u64>, DiskError>;

    /// Whether another program has changed or deleted a file since it was written. Not every disk can tell.
    fn is_disturbed(&mut self, path: &str) -> bool {
        let _ = path;
        false
    }

    /// Renames a file or a directory, replacing a file of that name. Durable after both directories are synced.
    ///
    /// # Errors
    /// `NotFound`, or `Io`.
    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError>;

    /// Gives a file a second name, which must not exist yet: a hard link. Durable after the file and the new name's
    /// directory are synced. Returns `false` if the disk makes no such link, so that the file has to be copied.
    ///
    /// # Errors
    /// If the disk has failed.
    fn link(&mut self, from: &str, to: &str) -> Result<bool, DiskError> {
        let _ = (from, to);
        Ok(false)
    }

    /// Removes a file, or a directory with all in it. Does nothing if it does not exist.
    ///
    /// # Errors
    /// If it can't.
    fn remove(&mut self, path: &str) -> Result<(), DiskError>;
}

/// Files that can be read: those of a disk, or those of a backup.
pub trait FileSource {
    /// As [`FileDisk::size`].
    ///
    /// # Errors
    /// If it can't be determined.
    fn size_of(&mut self, path: &str) -> Result<Option<u64>, DiskError>;

    /// As [`FileDisk::read`].
    ///
    /// # Errors
    /// If it can't be read.
    fn read_at(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError>;
}

impl<F: FileDisk> FileSource for F {
    fn size_of(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        self.size(path)
    }

    fn read_at(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        self.read(path, offset, bytes_max)
    }
}

/// Replaces a small file at the top of a directory. After a crash it is either complete or that of before.
///
/// # Errors
/// `Full` if there is no room; then the file of before stays.
pub fn replace_file(disk: &mut impl FileDisk, path: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let unfinished = format!("{path}.new");
    disk.remove(&unfinished)?;
    if let Err(error) = disk.write(&unfinished, 0, bytes).and_then(|()| disk.sync(&unfinished)) {
        // The part that was written only takes room.
        disk.remove(&unfinished)?;
        return Err(error);
    }
    disk.rename(&unfinished, path)?;
    disk.sync_directory("")
}
