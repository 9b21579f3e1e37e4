//! The storage interfaces that the core needs: WAL segments, immutable files, and the key index.
//!
//! The server implements these three traits on real files. The simulator implements them on a disk that loses, tears
//! and corrupts writes. Nothing is durable until the corresponding sync has returned `Ok`. All calls are synchronous,
//! and are made on the WAL thread or the checkpoint thread. The exceptions are [`StateStore::get`] and
//! [`StateStore::scan_in_turn`], which the event loop may call concurrently.
//!
//! Invariant: a failed write or sync terminates the process and is never retried, because the disk's contents are then
//! unknown. The exception is a full disk while writing a file that nothing depends on yet, such as a checkpoint or
//! files received from a peer. That file is removed and written again later.
//!
//! *Caveat*: a disk that acknowledges a sync without performing it can lose votes and acknowledged writes. The node
//! cannot detect this.

use bytes::Bytes;

pub use super::{
    lookup::{Lookup, NotRead, OwnedSpan},
    span::{Scanned, Span, StoreError},
    store::{Change, Replaced, StateStore},
};

/// The category of a disk error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskErrorKind {
    /// The disk is full, or another program is preventing a new file from being created. Retrying later may succeed.
    Full,
    /// The file does not exist.
    NotFound,
    /// The device or the file system reported an IO error.
    Io,
}

/// An error returned by a disk operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct DiskError {
    /// The category of the error, for example a full disk or a missing file.
    pub kind: DiskErrorKind,
    /// A human-readable description of the failed operation, including the operating system's error.
    pub message: String,
}

impl DiskError {
    /// Creates a disk error with the given kind and message.
    pub fn new(kind: DiskErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

/// The sequence number of a WAL segment, which is also its file name. Numbers only increase: a recycled segment gets a
/// new number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentNumber(pub u64);

/// The directory that holds a node's WAL, as segment files of one fixed size.
pub trait LogDisk {
    /// Lists all WAL segments with their sizes in bytes, in ascending order of segment number.
    ///
    /// # Errors
    /// Fails if the directory can't be read.
    fn segments(&mut self) -> Result<Vec<(SegmentNumber, u64)>, DiskError>;

    /// Starts preallocating a segment of `bytes` bytes in the background for the next [`LogDisk::create`], unless this
    /// has already started. Returns `true` once `create` would return quickly. An implementation that does not
    /// preallocate always returns `true`. The segment does not exist until `create` is called.
    ///
    /// # Errors
    /// Returns `Full` if the disk is out of space.
    fn prepare(&mut self, bytes: u64) -> Result<bool, DiskError> {
        let _ = bytes;
        Ok(true)
    }

    /// Creates a WAL segment filled with `bytes` zeros. The file is allocated, written and synced, and so is its
    /// directory entry.
    ///
    /// # Errors
    /// Returns `Full` if the disk is out of space. In that case, no segment with this number is left behind.
    fn create(&mut self, segment: SegmentNumber, bytes: u64) -> Result<(), DiskError>;

    /// Recycles an old WAL segment by renaming it to a new number, without changing its contents, and syncs the
    /// directory.
    ///
    /// # Errors
    /// Fails if the segment can't be renamed or the directory can't be synced.
    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError>;

    /// Removes a WAL segment and syncs the directory. The disk space may be freed later, but must be available when a
    /// call to [`LogDisk::create`] needs it.
    ///
    /// # Errors
    /// Fails if the segment can't be removed or the directory can't be synced.
    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError>;

    /// Fills `into` with the segment's bytes starting at `offset`.
    ///
    /// # Errors
    /// Fails if the buffer can't be filled completely.
    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError>;

    /// Writes `bytes` at `offset`, which must stay within the segment's size. The write is not durable until
    /// [`LogDisk::sync`] returns.
    ///
    /// # Errors
    /// Fails if the bytes can't be written completely. The disk's contents are then unknown.
    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Fsyncs the segment, making all earlier writes to it durable.
    ///
    /// # Errors
    /// Fails if the sync fails. The disk's contents are then unknown, and a successful retry would not guarantee
    /// anything.
    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError>;

    /// Fsyncs the WAL directory, making its entries durable.
    ///
    /// # Errors
    /// Fails if the directory can't be synced.
    fn sync_directory(&mut self) -> Result<(), DiskError>;
}

/// A directory tree that holds a small number of files. Paths are relative and use `/` as the separator.
///
/// Files are written once and never modified. The only exception is the file that records the node's startups
/// ([`crate::membership::identity::STARTS_PATH`]).
pub trait FileDisk: FileSource {
    /// Returns the sorted names of the files and subdirectories in a directory, or an empty list if the directory does
    /// not exist.
    ///
    /// # Errors
    /// Fails if the directory can't be read.
    fn list(&mut self, directory: &str) -> Result<Vec<String>, DiskError>;

    /// Creates a directory and any missing parents, and syncs their directory entries.
    ///
    /// The entry of a directory that already exists is also synced, the first time this handle encounters it. An
    /// earlier process may have stopped before syncing that entry, in which case a power failure would lose the whole
    /// directory.
    ///
    /// # Errors
    /// Fails if a directory can't be created or synced.
    fn create_directory(&mut self, directory: &str) -> Result<(), DiskError>;

    /// Writes `bytes` at `offset`, creating the file if it does not exist. The data is not durable until
    /// [`FileDisk::sync`] returns. A new file also needs [`FileDisk::sync_directory`].
    ///
    /// # Errors
    /// Returns `Full` if the disk is out of space.
    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;

    /// Fsyncs a file, making its contents durable. Like [`FileDisk::forget_cached`], this also evicts the file from the
    /// page cache, so that reading it back shows what is actually on disk.
    ///
    /// # Errors
    /// Fails if the sync fails. The disk's contents are then unknown.
    fn sync(&mut self, path: &str) -> Result<(), DiskError>;

    /// Evicts a file's synced data from the page cache, so that the next read goes to the device. Does nothing if the
    /// disk has no cache, or if the operating system does not support this.
    ///
    /// # Errors
    /// Fails if the file can't be opened.
    fn forget_cached(&mut self, path: &str) -> Result<(), DiskError> {
        let _ = path;
        Ok(())
    }

    /// Evicts part of a file from the page cache, so that the next read of `bytes` bytes at `offset` goes to the
    /// device. Most of the rest of the file stays cached.
    ///
    /// The caller must read the file sequentially from its start, and call this before each read.
    ///
    /// # Errors
    /// Fails if the file can't be opened.
    fn forget_cached_part(&mut self, path: &str, offset: u64, bytes: u64) -> Result<(), DiskError> {
        let _ = (path, offset, bytes);
        Ok(())
    }

    /// Fsyncs a directory, making its entries durable.
    ///
    /// # Errors
    /// Fails if the directory can't be synced.
    fn sync_directory(&mut self, directory: &str) -> Result<(), DiskError>;

    /// Reads up to `bytes_max` bytes starting at `offset`. Returns fewer bytes only at the end of the file.
    ///
    /// # Errors
    /// Returns `NotFound` if the file does not exist, or `Io` if the read fails.
    fn read(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError>;

    /// Returns a file's size in bytes, or `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the size can't be determined.
    fn size(&mut self, path: &str) -> Result<Option<u64>, DiskError>;

    /// Returns whether another program has modified or deleted the file since it was written. Implementations that
    /// cannot detect this return `false`.
    fn is_disturbed(&mut self, path: &str) -> bool {
        let _ = path;
        false
    }

    /// Renames a file or directory, replacing any existing file at `to`. The rename is durable once both parent
    /// directories are synced.
    ///
    /// # Errors
    /// Returns `NotFound` if the source does not exist, or `Io` if the rename fails.
    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError>;

    /// Creates a hard link to `from` at `to`, which must not exist yet. The link is durable once the file and the
    /// link's directory are synced. Returns `false` if the disk can't create the link, in which case the caller has to
    /// copy the file.
    ///
    /// # Errors
    /// Fails if the disk reports an error.
    fn link(&mut self, from: &str, to: &str) -> Result<bool, DiskError> {
        let _ = (from, to);
        Ok(false)
    }

    /// Removes a file, or a directory and all its contents. Does nothing if the path does not exist.
    ///
    /// # Errors
    /// Fails if the path can't be removed.
    fn remove(&mut self, path: &str) -> Result<(), DiskError>;
}

/// Read-only access to a set of files, either on a local disk or in a backup.
pub trait FileSource {
    /// Returns a file's size in bytes, or `None` if the file does not exist, like [`FileDisk::size`].
    ///
    /// # Errors
    /// Fails if the size can't be determined.
    fn size_of(&mut self, path: &str) -> Result<Option<u64>, DiskError>;

    /// Reads up to `bytes_max` bytes starting at `offset`, like [`FileDisk::read`].
    ///
    /// # Errors
    /// Fails if the file can't be read.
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

/// Atomically replaces a small file in the disk's root directory. After a crash, the file has either its complete new
/// contents or its old contents.
///
/// # Errors
/// Returns `Full` if the disk is out of space, in which case the old file is kept.
pub fn replace_file(disk: &mut impl FileDisk, path: &str, bytes: &[u8]) -> Result<(), DiskError> {
    let unfinished = format!("{path}.new");
    disk.remove(&unfinished)?;
    if let Err(error) = disk.write(&unfinished, 0, bytes).and_then(|()| disk.sync(&unfinished)) {
        // Remove the partial file, which would only waste space.
        disk.remove(&unfinished)?;
        return Err(error);
    }
    disk.rename(&unfinished, path)?;
    disk.sync_directory("")
}
