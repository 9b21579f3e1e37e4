//! Guards the segments of the log. All of them are open, so a deleted one can always be written back.
//!
//! Invariant: a shortened segment that is in use is never filled up. It would then pass for a log that ends earlier, and
//! a start would forget acknowledged writes in silence.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, sync::Arc};

use kv_core::disk::{DiskError, DiskErrorKind, LogDisk, SegmentNumber};

use super::{FileGuard, Loss, Source, Stamp};
use crate::disk::{RealLog, disk_error};

/// The start of a block has its number and checksum.
const SAMPLE_BYTES: usize = 64;

/// The log of a running node.
pub(crate) struct GuardedLog {
    log: RealLog,
    guard: Arc<FileGuard>,
    segments: BTreeMap<SegmentNumber, Segment>,
    /// The highest segment that was written. Those above it are spares, whose content means nothing.
    current: SegmentNumber,
}

struct Segment {
    stamp: Stamp,
    /// Whether some of its content is gone.
    is_damaged: bool,
    /// The start of its last write. An older copy that was written over the file has the same inode and length, but
    /// lacks this.
    sample: Option<Sample>,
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
    fn check_sample(&mut self, file: &File) {
        let Some(sample) = &self.sample else { return };
        self.is_damaged |= match Sample::read(file, sample.offset) {
            Ok(now) => now.bytes != sample.bytes,
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
    }

    fn check_content(&mut self, file: &File) {
        self.is_damaged |= file.metadata().is_ok_and(|now| now.len() != self.stamp.bytes);
        self.check_sample(file);
    }
}

impl GuardedLog {
    /// Opens the log of the guard's directory, with all its segments.
    pub(crate) fn open(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        let log = RealLog::open(guard.root.join("log"))?;
        let mut this = Self { log, guard: Arc::clone(guard), segments: BTreeMap::new(), current: SegmentNumber(0) };
        this.log.segments()?.into_iter().try_for_each(|(number, _)| this.watch(number))?;
        Ok(this)
    }

    fn watch(&mut self, number: SegmentNumber) -> Result<(), DiskError> {
        let path = self.log.path(number);
        let file = self.log.file(number)?;
        let stamp = Stamp::of(&file.metadata().map_err(|error| disk_error("look at", &path, &error))?);
        self.segments.insert(number, Segment { stamp, is_damaged: false, sample: Sample::read(file, 0).ok() });
        Ok(())
    }

    /// Writes lost segments back. Returns the last one whose content is gone, which the log has to vacate.
    pub(crate) fn check(&mut self) -> Option<SegmentNumber> {
        // All losses are noted before the first repair, so that the node does not seem whole in between.
        let mut lost = Vec::new();
        for (&number, segment) in &mut self.segments {
            let path = self.log.path(number);
            segment.check_content(&self.log.open[&number]);
            match segment.is_damaged.then_some(Loss::Changed).or_else(|| segment.stamp.loss(&path)) {
                Some(loss) => {
                    self.guard.found(&path, loss);
                    lost.push(number);
                }
                None => self.guard.settled(&path),
            }
        }

        let is_beyond_repair = |number: &SegmentNumber| self.segments[number].is_damaged && *number <= self.current;
        let (damaged, repairable): (Vec<_>, Vec<_>) = lost.into_iter().partition(is_beyond_repair);
        let repaired = repairable.into_iter().filter_map(|number| self.write_back(number)).count();
        if repaired > 0
            && let Err(error) = self.set_strangers_aside()
        {
            tracing::error!(%error, "a segment that is not this log's could not be renamed; move it away");
        }
        damaged.last().copied()
    }

    fn write_back(&mut self, number: SegmentNumber) -> Option<()> {
        let segment = self.segments.get_mut(&number)?;
        let is_spare = number > self.current;
        let source = if is_spare { Source::Zeros } else { Source::Open(&self.log.open[&number]) };
        let (file, stamp) = self.guard.write_back(&self.log.path(number), source, segment.stamp.bytes)?;

        let sample = segment.sample.filter(|_| !is_spare);
        *segment = Segment { stamp, is_damaged: false, sample };
        self.log.open.insert(number, file);
        Some(())
    }

    /// An older copy of the directory may have brought segments back that were recycled. A start would refuse them.
    fn set_strangers_aside(&mut self) -> Result<(), DiskError> {
        let mut strangers = self.log.segments()?.into_iter().filter(|(number, _)| !self.segments.contains_key(number));
        strangers.try_for_each(|(number, _)| self.log.set_aside(number))
    }

    /// Repeats the making of the next segment if its file or the directory has vanished meanwhile.
    fn making<T>(&mut self, make: impl Fn(&mut RealLog) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let made = make(&mut self.log);
        if !is_not_found(&made) {
            return made;
        }
        self.check();
        self.log.forget_next();
        make(&mut self.log)
    }
}

fn is_not_found<T>(result: &Result<T, DiskError>) -> bool {
    result.as_ref().is_err_and(|error| error.kind == DiskErrorKind::NotFound)
}

impl LogDisk for GuardedLog {
    fn segments(&mut self) -> Result<Vec<(SegmentNumber, u64)>, DiskError> {
        self.log.segments()
    }

    fn prepare(&mut self, bytes: u64) -> Result<bool, DiskError> {
        self.making(|log| log.prepare(bytes))
    }

    fn create(&mut self, segment: SegmentNumber, bytes: u64) -> Result<(), DiskError> {
        self.making(|log| log.create(segment, bytes))?;
        self.watch(segment)?;
        // The file may have been shortened while it waited for its name.
        self.segments.entry(segment).and_modify(|made| made.stamp.bytes = bytes);
        Ok(())
    }

    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError> {
        let renamed = self.log.rename(from, to);
        let is_gone = is_not_found(&renamed);
        if !is_gone {
            renamed?;
        }
        if let Some(file) = self.log.open.remove(&from) {
            self.log.open.insert(to, file);
        }

        // A lost segment is a spare now, and zeros can replace it.
        let moved = self.segments.remove(&from);
        let is_damaged = moved.as_ref().is_some_and(|segment| segment.is_damaged);
        self.segments.extend(moved.map(|segment| (to, segment)));
        if is_gone || is_damaged {
            self.write_back(to);
        }
        self.guard.settled(&self.log.path(from));
        Ok(())
    }

    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.segments.remove(&segment);
        let removed = self.log.remove(segment);
        self.guard.settled(&self.log.path(segment));
        if is_not_found(&removed) { Ok(()) } else { removed }
    }

    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.log.read(segment, offset, into)
    }

    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.current = self.current.max(segment);
        if let Some(written) = self.segments.get_mut(&segment) {
            // This write hides whether the last one is still there. That one's page is cached, so the check is cheap.
            written.check_sample(&self.log.open[&segment]);
            if written.is_damaged {
                self.guard.found(&self.log.path(segment), Loss::Changed);
            }
            written.sample = bytes.first_chunk().map(|bytes| Sample { offset, bytes: *bytes });
        }
        self.log.write(segment, offset, bytes)
    }

    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.log.sync(segment)
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        self.log.sync_directory()
    }
}
