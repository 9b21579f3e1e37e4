//! Guards the WAL segments against other programs. All segments are kept open, so a deleted one can always be restored.
//!
//! Invariant: a truncated segment that is in use is never padded back to its full size. It would then look like a WAL
//! that ends earlier, and the next start would silently lose acknowledged writes.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, sync::Arc, time::Instant};

use kv_core::disk::{DiskError, DiskErrorKind, LogDisk, SegmentNumber};

use super::FileGuard;
use crate::disk::{DataPath, Probe, RealLog, copies::Source, page_cache, removal};

/// Number of bytes that are remembered from the start of a WAL block, to detect later whether another program overwrote
/// the block. These bytes include the block's number and checksum.
const SAMPLE_BYTES: usize = 64;

/// A running node's WAL, protected against deletion or replacement of its segments by other programs.
pub(crate) struct GuardedLog {
    log: RealLog,
    guard: Arc<FileGuard>,
    segments: BTreeMap<SegmentNumber, Segment>,
    /// The highest-numbered WAL segment that was written to. Segments with higher numbers are spares for future use, so
    /// their contents don't matter.
    current: Option<SegmentNumber>,
}

struct Segment {
    bytes: u64,
    /// Whether part of the segment's contents was truncated or overwritten by another program.
    is_corrupt: bool,
    /// The first bytes of the last write to this WAL segment. Comparing them with the file detects whether it was
    /// overwritten with an older copy, which would leave its inode and length unchanged.
    sample: Option<Sample>,
    /// A sample of an earlier WAL write that still has to be compared with the file, to detect tampering. The
    /// comparison was postponed until the next sync because the sampled bytes were not in the page cache.
    postponed: Option<Sample>,
}

#[derive(Clone, Copy)]
struct Sample {
    offset: u64,
    bytes: [u8; SAMPLE_BYTES],
}

impl Sample {
    fn read(file: &File, offset: u64) -> io::Result<Self> {
        let mut bytes = [0; SAMPLE_BYTES];
        file.read_exact_at(&mut bytes, offset).map(|()| Self { offset, bytes })
    }
}

impl Segment {
    fn new(bytes: u64, sample: Option<Sample>) -> Self {
        Self { bytes, is_corrupt: false, sample, postponed: None }
    }

    /// Checks that the WAL segment still contains the first bytes of the previous write, before a new write at
    /// `offset`.
    ///
    /// If those bytes are no longer in the page cache, the check is postponed to avoid blocking. The kernel then loads
    /// them in the background, during the new write and its fsync.
    fn before_write(&mut self, file: &File, offset: u64) -> io::Result<()> {
        // Two writes without a sync in between only happen at startup, and the second may overwrite the postponed
        // sample.
        self.check_postponed(file)?;

        let Some(last) = self.sample else { return Ok(()) };
        // A sample at or after the write offset is old content of a spare segment. Even a failed write may overwrite
        // it.
        self.sample = (last.offset < offset).then_some(last);

        let mut found = [0; SAMPLE_BYTES];
        match page_cache::read_cached(file, &mut found, last.offset) {
            Ok(true) => self.is_corrupt |= found != last.bytes,
            Ok(false) => {
                // Check the length now, since the write could extend a truncated file back to its full length.
                self.check_length(file)?;
                self.postponed = self.sample;
            }
            Err(_unsupported) => self.check_sample(file, Some(last))?,
        }
        Ok(())
    }

    fn check_postponed(&mut self, file: &File) -> io::Result<()> {
        let postponed = self.postponed.take();
        self.check_sample(file, postponed)
    }

    fn check_sample(&mut self, file: &File, sample: Option<Sample>) -> io::Result<()> {
        let Some(sample) = sample else { return Ok(()) };
        self.is_corrupt |= match Sample::read(file, sample.offset) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => true,
            now => now?.bytes != sample.bytes,
        };
        Ok(())
    }

    fn check_length(&mut self, file: &File) -> io::Result<()> {
        self.is_corrupt |= file.metadata()?.len() != self.bytes;
        Ok(())
    }

    /// Checks that the open segment file is intact, and that `path` still refers to it.
    fn probe(&mut self, file: &File, path: &DataPath) -> io::Result<Probe> {
        if !self.is_corrupt {
            self.check_length(file)?;
            self.check_sample(file, self.sample)?;
        }
        if self.is_corrupt { Ok(Probe::Changed) } else { path.probe(file) }
    }
}

impl GuardedLog {
    /// Opens the WAL in the guarded data directory, including all of its segment files.
    pub(crate) fn open(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        let mut log = RealLog::open_at(guard.root().join("log"))?;
        guard.directories.adopt(&log.directory).map_err(|error| log.directory.error("look at", &error))?;

        let creator = Arc::clone(guard);
        log.next.create_with(move |path| {
            // Report interference from another program as a full disk, so that creating the file is retried later.
            let created = creator.free_name(path).and_then(|()| path.create_new());
            created.map_err(|error| {
                if creator.is_interference(&error) { io::Error::new(io::ErrorKind::StorageFull, error) } else { error }
            })
        });

        let mut segments = BTreeMap::new();
        for (number, bytes) in log.segments()? {
            segments.insert(number, Segment::new(bytes, Sample::read(log.file(number)?, 0).ok()));
        }
        Ok(Self { log, guard: Arc::clone(guard), segments, current: None })
    }

    /// Starts prefetching the pages that the next WAL writes will touch.
    pub(crate) fn read_ahead(&mut self, now: Instant) {
        self.log.read_ahead(now);
    }

    /// Checks all WAL segments, and restores any that were deleted or replaced. A corrupt segment that is still in use
    /// can't be restored. Returns the newest such segment, if any, so that the WAL can stop depending on it.
    pub(crate) fn check(&mut self) -> Option<SegmentNumber> {
        // Record all losses before the first repair, so that the node doesn't appear intact in between.
        let mut lost = Vec::new();
        for (&number, segment) in &mut self.segments {
            let path = self.log.path(number);
            match segment.probe(&self.log.open[&number], &path) {
                Ok(probe) => {
                    self.guard.record(&path, probe);
                    lost.extend((probe != Probe::Own).then_some(number));
                }
                Err(error) => self.guard.log_failure(&path, &error),
            }
        }
        if let Err(error) = self.guard.make_directory(&self.log.directory) {
            self.guard.log_failure(&self.log.directory, &error);
        }

        let is_in_use = |number| self.current.is_none_or(|current| number <= current);
        let (damaged, repairable): (Vec<_>, Vec<_>) =
            lost.into_iter().partition(|number| self.segments[number].is_corrupt && is_in_use(*number));

        // Set foreign files aside first, because the node counts as intact as soon as the last copy is written.
        self.set_foreign_files_aside();
        repairable.into_iter().for_each(|number| self.write_back(number));
        if !self.guard.has_missing_files_in(&self.log.directory) {
            self.guard.mark(&self.log.directory);
        }
        damaged.last().copied()
    }

    fn write_back(&mut self, number: SegmentNumber) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        let source = if segment.is_corrupt { Source::Zeros } else { Source::Open(&self.log.open[&number]) };
        let path = self.log.path(number);
        let file = match self.guard.write_back(&path, source, segment.bytes, 0) {
            Ok(file) => file,
            Err(error) => return self.guard.log_failure(&path, &error),
        };

        if segment.is_corrupt {
            *segment = Segment::new(segment.bytes, Sample::read(&file, 0).ok());
        }
        self.log.open.insert(number, file);
    }

    /// Moves segment files that don't belong to the current WAL to the `set-aside` directory. They can appear when
    /// someone restores an older copy of the WAL directory, bringing back segments that were recycled since. The node
    /// would reject them at its next start.
    fn set_foreign_files_aside(&mut self) {
        for (number, _) in self.log.segments().unwrap_or_default() {
            if !self.segments.contains_key(&number) {
                self.guard.set_aside(&self.log.path(number));
            }
        }
    }

    /// Replaces a spare (not yet used) WAL segment with a private copy if the file has another hard link. If the disk
    /// is full, logs a warning instead of stopping the node.
    fn unshare(&mut self, number: SegmentNumber) -> Result<(), DiskError> {
        self.wait_for_directory()?;
        match self.log.unshare(number) {
            Err(error) if error.kind != DiskErrorKind::Io => {
                tracing::warn!(
                    %error,
                    "the node is writing to a log segment that is hard-linked to a copy, so that copy is unusable"
                );
                // The failure may have occurred after the copy was renamed to the segment's path.
                self.repair_if_lost(number)
            }
            unshared => unshared,
        }
    }

    /// Checks that a WAL segment's file is intact and still at its path. Called before the file is written, renamed or
    /// removed. Unlike in the periodic background check, an I/O error here stops the node.
    fn probe(&mut self, number: SegmentNumber) -> Result<Probe, DiskError> {
        let Some(segment) = self.segments.get_mut(&number) else { return Ok(Probe::Foreign) };
        let path = self.log.path(number);
        segment.probe(&self.log.open[&number], &path).map_err(|error| path.error("look at", &error))
    }

    /// Checks that a WAL segment's file is still at its path. If not, records the segment as lost, which stops the node
    /// from acknowledging writes, and tries to restore the file.
    fn repair_if_lost(&mut self, number: SegmentNumber) -> Result<(), DiskError> {
        let probe = self.probe(number)?;
        self.guard.record(&self.log.path(number), probe);
        if probe != Probe::Own {
            self.check();
        }
        Ok(())
    }

    /// Waits until the node may create, rename or remove files in the WAL directory.
    ///
    /// These changes are not allowed while the directory is a broken symbolic link. The segments on the disk that the
    /// link pointed to must remain a valid WAL.
    fn wait_for_directory(&mut self) -> Result<(), DiskError> {
        while let Err(error) = self.guard.make_directory(&self.log.directory) {
            let error = self.guard.error("make", &self.log.directory, &error);
            // Don't wait during startup, when nothing could interrupt the wait.
            if error.kind != DiskErrorKind::Full || self.current.is_none() {
                return Err(error);
            }
            self.check();
            if !self.guard.wait_before_retry() {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Converts the result of a file operation in the WAL directory, treating it as a success if it only failed because
    /// another program changed the directory. The next periodic check of the WAL's files then finishes the job.
    fn ignore_interference(&self, what: &str, path: &DataPath, result: io::Result<()>) -> Result<(), DiskError> {
        match result {
            Err(error) if !self.guard.is_interference(&error) => Err(path.error(what, &error)),
            _ => Ok(()),
        }
    }

    /// Renames `file` to the path of segment `number`.
    fn rename_to_segment(&self, file: &DataPath, number: SegmentNumber) -> Result<(), DiskError> {
        let path = self.log.path(number);
        self.ignore_interference("rename", file, self.guard.free_name(&path).and_then(|()| file.rename(&path)))
    }

    /// Fsyncs the WAL directory.
    ///
    /// Callers must update `self.segments` first. The file check at shutdown compares that map with the directory, so
    /// the two must match even if this fsync fails.
    fn sync_names(&self) -> Result<(), DiskError> {
        // A failed fsync is always fatal. Don't report it as a full disk, which the caller would retry.
        self.ignore_interference("sync", &self.log.directory, self.log.directory.sync())
            .map_err(|error| DiskError::new(DiskErrorKind::Io, error.message))
    }

    /// Runs `check` on a WAL segment. If the segment is corrupt, reports that immediately, so that the write in
    /// progress is not acknowledged.
    fn inspect(
        &mut self,
        number: SegmentNumber,
        check: impl FnOnce(&mut Segment, &File) -> io::Result<()>,
    ) -> Result<(), DiskError> {
        let Some(segment) = self.segments.get_mut(&number) else { return Ok(()) };
        let checked = check(segment, &self.log.open[&number]);
        if segment.is_corrupt {
            self.guard.record(&self.log.path(number), Probe::Changed);
        }
        checked.map_err(|error| self.log.path(number).error("read", &error))
    }
}

impl LogDisk for GuardedLog {
    fn segments(&mut self) -> Result<Vec<(SegmentNumber, u64)>, DiskError> {
        Ok(self.segments.iter().map(|(number, segment)| (*number, segment.bytes)).collect())
    }

    fn prepare(&mut self, bytes: u64) -> Result<bool, DiskError> {
        self.log.prepare(bytes)
    }

    fn create(&mut self, segment: SegmentNumber, bytes: u64) -> Result<(), DiskError> {
        // The WAL can't continue without this file, and exiting would close the other segments' handles, so keep
        // retrying.
        let file = loop {
            self.wait_for_directory()?;
            match self.log.next.take(bytes) {
                Err(error) if error.kind == DiskErrorKind::Full && self.current.is_some() => {
                    self.check();
                    if !(self.guard.has_missing_files() && self.guard.wait_before_retry()) {
                        break self.log.next.take(bytes)?;
                    }
                }
                taken => break taken?,
            }
        };

        let next = self.log.next.path();
        if next.probe(&file).map_err(|error| next.error("look at", &error))? == Probe::Own {
            self.rename_to_segment(next, segment)?;
        }
        self.segments.insert(segment, Segment::new(bytes, Some(Sample { offset: 0, bytes: [0; SAMPLE_BYTES] })));
        self.log.open.insert(segment, file);
        self.sync_names()?;
        self.repair_if_lost(segment)
    }

    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError> {
        self.wait_for_directory()?;
        if self.probe(from)? == Probe::Own {
            self.rename_to_segment(&self.log.path(from), to)?;
        }
        if let (Some(file), Some(segment)) = (self.log.open.remove(&from), self.segments.remove(&from)) {
            self.log.open.insert(to, file);
            self.segments.insert(to, segment);
        }
        self.guard.record_rename(&self.log.path(from), &self.log.path(to));
        self.sync_names()?;

        // A corrupt segment is only a spare now, so it can be replaced with a zero-filled file.
        self.repair_if_lost(to)
    }

    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        let path = self.log.path(segment);
        self.wait_for_directory()?;
        if self.probe(segment)? == Probe::Own {
            self.ignore_interference("remove", &path, path.remove_file())?;
        } else {
            self.guard.set_aside(&path);
        }

        self.segments.remove(&segment);
        self.guard.clear_loss(&path);
        self.sync_names()?;
        self.log.open.remove(&segment).into_iter().for_each(removal::free);
        Ok(())
    }

    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.log.read(segment, offset, into)
    }

    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if self.current.is_some_and(|current| segment > current) {
            self.unshare(segment)?;
        }
        self.current = self.current.max(Some(segment));

        self.inspect(segment, |written, file| written.before_write(file, offset))?;
        self.log.write(segment, offset, bytes)?;
        if let Some(written) = self.segments.get_mut(&segment) {
            written.sample = bytes.first_chunk().map(|bytes| Sample { offset, bytes: *bytes });
        }
        Ok(())
    }

    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.log.sync(segment)?;
        self.inspect(segment, Segment::check_postponed)
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        self.log.sync_directory()
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use kv_core::types::{ClusterId, NodeId};
    use rustix::fs::{Advice, fadvise};

    use super::*;
    use crate::{
        disk::{DataDirectory, markers},
        telemetry::metrics::Metrics,
    };

    const BLOCK_BYTES: u64 = 8_192;

    /// Tampers with a WAL segment file through `tamper`, evicts the file from the page cache, and returns whether a
    /// write at `offset` then detects the corruption.
    fn detects_corruption(offset: u64, tamper: impl Fn(&File)) -> bool {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[1; 2 * BLOCK_BYTES as usize], 0).unwrap();
        let mut segment = Segment::new(2 * BLOCK_BYTES, Sample::read(&file, 0).ok());
        tamper(&file);
        file.sync_all().unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();

        let block = [2; BLOCK_BYTES as usize];
        segment.before_write(&file, offset).unwrap();
        file.write_all_at(&block, offset).unwrap();
        segment.check_postponed(&file).unwrap();
        segment.is_corrupt
    }

    #[test]
    fn corruption_of_a_cold_page_is_detected_before_the_next_write_is_acknowledged() {
        assert!(detects_corruption(BLOCK_BYTES, |file| file.write_all_at(b"older", 0).unwrap()));
        assert!(detects_corruption(BLOCK_BYTES, |file| file.set_len(0).unwrap()));
        assert!(detects_corruption(0, |file| file.set_len(0).unwrap()));
    }

    #[test]
    fn a_repaired_log_is_marked_while_a_checkpoint_still_awaits_repair() {
        let directory = tempfile::tempdir().unwrap();
        let data = DataDirectory::open(directory.path(), Default::default()).unwrap();
        let guard = Arc::new(FileGuard::new(data.root().clone(), &Arc::default(), &Metrics::new()).unwrap());
        let mut log = GuardedLog::open(&guard).unwrap();
        guard.claim(ClusterId(1), NodeId(1));
        File::create(directory.path().join("log").join(markers::name(ClusterId(2), NodeId(1)))).unwrap();

        guard.record(&guard.root().join("checkpoints/r1/set-1/base-1"), Probe::Foreign);
        log.check();
        assert_eq!(markers::list(&log.log.directory).unwrap(), [markers::name(ClusterId(1), NodeId(1))]);
    }

    #[test]
    fn a_cold_page_is_not_reported_as_corrupt() {
        assert!(!detects_corruption(BLOCK_BYTES, |_| {}));
        assert!(!detects_corruption(0, |_| {}), "the first block of a spare replaces its sample");
    }
}
