//! WAL segments as files on disk. Segments are zero-filled when created, written in place, and synced with fdatasync.
//!
//! A segment is created on a background thread ([`super::next_segment`]) under a name that ends in `.new`, and renamed
//! once it is complete, so a crash never leaves a segment of the wrong length. Its blocks are allocated and written in
//! advance, so later syncs don't have to write metadata. This does not hold on copy-on-write file systems such as
//! Btrfs.
//!
//! A removed segment is unlinked immediately, but its blocks are freed on another thread ([`removal`]).

use std::{collections::BTreeMap, fs::File, os::unix::fs::FileExt, path::PathBuf, time::Instant};

use kv_core::disk::{DiskError, LogDisk, SegmentNumber};
use rustix::fs::OFlags;

use super::{DataPath, copies, next_segment::NextSegment, read_ahead::ReadAhead, removal};

/// A node's write-ahead log (WAL), stored as segment files in one directory.
#[derive(Debug)]
pub struct RealLog {
    pub(super) directory: DataPath,
    pub(super) open: BTreeMap<SegmentNumber, File>,
    pub(super) next: NextSegment,
    /// The WAL segment that was most recently checked to ensure that its file has no other hard links.
    unshared: Option<SegmentNumber>,
    read_ahead: ReadAhead,
}

impl RealLog {
    /// Opens the WAL in `directory`, creating the directory if it does not exist. Removes any leftovers of an
    /// interrupted segment creation.
    ///
    /// # Errors
    /// Fails if the directory can't be created or read.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, DiskError> {
        Self::open_at(DataPath::from(directory))
    }

    pub(super) fn open_at(directory: DataPath) -> Result<Self, DiskError> {
        directory.create_directories().map_err(|error| directory.error("make", &error))?;
        let mut log = Self::at(directory);
        for name in log.names()?.into_iter().filter(|name| is_unfinished(name)) {
            let path = log.directory.join(name);
            path.remove_file().map_err(|error| path.error("remove", &error))?;
        }
        log.sync_directory()?;
        Ok(log)
    }

    /// Opens the WAL in `directory` without creating or removing anything. A missing directory is treated as a WAL with
    /// no segments.
    pub(super) fn at(directory: impl Into<DataPath>) -> Self {
        let directory = directory.into();
        let next = NextSegment::new(directory.join("next.new"));
        Self { directory, open: BTreeMap::new(), next, unshared: None, read_ahead: ReadAhead::default() }
    }

    /// Starts prefetching the pages that the next WAL writes will touch.
    pub(super) fn read_ahead(&mut self, now: Instant) {
        self.read_ahead.advance(&self.open, now);
    }

    /// Removes a segment from the WAL without deleting it, by renaming it to an unused name that ends in `.old`.
    pub(super) fn set_aside(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.open.remove(&segment);
        let path = self.path(segment);
        let mut extension = "log.old".to_owned();
        while path.with_extension(&extension).lstat().is_ok() {
            extension.push_str(".old");
        }
        path.rename(&path.with_extension(&extension)).map_err(|error| path.error("rename", &error))?;
        self.sync_directory()
    }

    /// Replaces a segment with a private copy if it has another hard link.
    pub(super) fn unshare(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.unshared = Some(segment);
        let path = self.path(segment);
        let copy = copies::unshare(&path, self.file(segment)?).map_err(|error| path.error(copies::UNSHARE, &error))?;
        self.open.extend(copy.map(|copy| (segment, copy)));
        Ok(())
    }

    fn names(&self) -> Result<Vec<String>, DiskError> {
        self.directory.list_text().map_err(|error| self.directory.error("list", &error))
    }

    pub(super) fn path(&self, segment: SegmentNumber) -> DataPath {
        self.directory.join(format!("{:020}.log", segment.0))
    }

    pub(super) fn file(&mut self, segment: SegmentNumber) -> Result<&File, DiskError> {
        if !self.open.contains_key(&segment) {
            let path = self.path(segment);
            let file = path.open(OFlags::RDWR);
            self.open.insert(segment, file.map_err(|error| path.error("open", &error))?);
        }
        Ok(&self.open[&segment])
    }
}

impl LogDisk for RealLog {
    fn segments(&mut self) -> Result<Vec<(SegmentNumber, u64)>, DiskError> {
        let mut segments = Vec::new();
        for number in self.names()?.iter().filter_map(|name| segment_number(name, ".log")) {
            let path = self.path(number);
            let bytes = path.stat().map_err(|error| path.error("look at", &error))?.bytes;
            segments.push((number, bytes));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    fn prepare(&mut self, bytes: u64) -> Result<bool, DiskError> {
        self.next.prepare(bytes)
    }

    fn create(&mut self, segment: SegmentNumber, bytes: u64) -> Result<(), DiskError> {
        let path = self.path(segment);
        let file = self.next.take(bytes)?;
        self.next.path().rename_over(&path).map_err(|error| self.next.path().error("rename", &error))?;
        self.open.insert(segment, file);
        self.sync_directory()
    }

    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError> {
        let (old, new) = (self.path(from), self.path(to));
        old.rename_over(&new).map_err(|error| old.error("rename", &error))?;
        if let Some(file) = self.open.remove(&from) {
            self.open.insert(to, file);
        }
        self.sync_directory()
    }

    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        // Unlinking a file frees no blocks while the file is open.
        let file = self.open.remove(&segment);
        let path = self.path(segment);
        path.remove_file().map_err(|error| path.error("remove", &error))?;
        self.sync_directory()?;

        if let Some(file) = file {
            removal::free(file);
        }
        Ok(())
    }

    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.file(segment)?.read_exact_at(into, offset).map_err(|error| self.path(segment).error("read", &error))
    }

    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if self.unshared != Some(segment) {
            self.unshare(segment)?;
        }

        self.next.record_log_write(bytes.len());
        self.read_ahead.record_write(segment, offset, bytes.len());
        self.file(segment)?.write_all_at(bytes, offset).map_err(|error| self.path(segment).error("write", &error))
    }

    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.file(segment)?.sync_data().map_err(|error| self.path(segment).error("sync", &error))
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        self.directory.sync().map_err(|error| self.directory.error("sync", &error))
    }
}

fn segment_number(name: &str, suffix: &str) -> Option<SegmentNumber> {
    let digits = name.strip_suffix(suffix).filter(|digits| digits.len() == 20)?;
    digits.parse().ok().map(SegmentNumber)
}

/// Checks whether `name` is a temporary name that this version or an earlier one uses for an incomplete segment.
fn is_unfinished(name: &str) -> bool {
    name == "next.new" || [".new", ".back.new"].iter().any(|suffix| segment_number(name, suffix).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::disk::DiskErrorKind;

    #[test]
    fn a_segment_is_created_written_renamed_and_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let mut log = RealLog::open(&path).unwrap();
        log.create(SegmentNumber(1), 4096).unwrap();
        log.write(SegmentNumber(1), 512, b"hello").unwrap();
        log.sync(SegmentNumber(1)).unwrap();
        log.rename(SegmentNumber(1), SegmentNumber(7)).unwrap();
        drop(log);

        let mut log = RealLog::open(&path).unwrap();
        assert_eq!(log.segments().unwrap(), [(SegmentNumber(7), 4096)]);
        let mut read = [1; 6];
        log.read(SegmentNumber(7), 512, &mut read).unwrap();
        assert_eq!(&read, b"hello\0");
        assert_eq!(log.read(SegmentNumber(7), 4095, &mut read).unwrap_err().kind, DiskErrorKind::Io);
        assert_eq!(log.read(SegmentNumber(1), 0, &mut read).unwrap_err().kind, DiskErrorKind::NotFound);
        log.remove(SegmentNumber(7)).unwrap();
        assert_eq!(log.segments().unwrap(), []);
    }

    #[test]
    fn remains_of_an_interrupted_creation_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let left = directory.path().join("00000000000000000003.new");
        std::fs::write(&left, b"half").unwrap();
        let mut log = RealLog::open(directory.path()).unwrap();
        assert!(!left.exists());
        assert_eq!(log.segments().unwrap(), []);
    }
}
