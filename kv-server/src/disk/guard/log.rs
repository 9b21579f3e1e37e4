//! Guards the segments of the log. All of them are open, so a deleted one can always be written back.
//!
//! Invariant: a shortened segment that is in use is never filled up. It would then pass for a log that ends earlier, and
//! a start would forget acknowledged writes in silence.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, sync::Arc, time::Instant};

use kv_core::disk::{DiskError, DiskErrorKind, LogDisk, SegmentNumber};

use super::{FileGuard, Loss, Source, Stamp};
use crate::disk::{RealLog, disk_error, page_cache};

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
    /// The sample before that one, if its page was not cached at the last write. The sync checks it.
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
    fn new(stamp: Stamp, sample: Option<Sample>) -> Self {
        Self { stamp, is_damaged: false, sample, postponed: None }
    }

    /// Checks the last write before a new one takes its place as the sample. It does not wait for a page that has left
    /// the cache: the kernel reads that one during the write and its sync.
    fn before_write(&mut self, file: &File, offset: u64, bytes: &[u8]) {
        // Only a start writes twice without a sync, and it may write over the postponed sample.
        self.check_postponed(file);

        let next = bytes.first_chunk().map(|bytes| Sample { offset, bytes: *bytes });
        let Some(last) = std::mem::replace(&mut self.sample, next) else { return };

        let mut found = [0; SAMPLE_BYTES];
        match page_cache::read_cached(file, &mut found, last.offset) {
            Ok(true) => self.is_damaged |= found != last.bytes,
            Ok(false) => {
                // The write could give a shortened file its length back.
                self.check_length(file);
                // A sample that is not before the write is no part of the log, but the old content of a spare.
                self.postponed = (last.offset < offset).then_some(last);
            }
            Err(_unsupported) => self.check_sample(file, Some(last)),
        }
    }

    fn check_postponed(&mut self, file: &File) {
        let postponed = self.postponed.take();
        self.check_sample(file, postponed);
    }

    fn check_sample(&mut self, file: &File, sample: Option<Sample>) {
        let Some(sample) = sample else { return };
        self.is_damaged |= match Sample::read(file, sample.offset) {
            Ok(now) => now.bytes != sample.bytes,
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
    }

    fn check_length(&mut self, file: &File) {
        self.is_damaged |= file.metadata().is_ok_and(|now| now.len() != self.stamp.bytes);
    }

    fn check_content(&mut self, file: &File) {
        self.check_length(file);
        self.check_sample(file, self.sample);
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
        self.segments.insert(number, Segment::new(stamp, Sample::read(file, 0).ok()));
        Ok(())
    }

    /// Begins to read the pages that the next writes need.
    pub(crate) fn read_ahead(&mut self, now: Instant) {
        self.log.read_ahead(now);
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
        *segment = Segment::new(stamp, sample);
        self.log.open.insert(number, file);
        Some(())
    }

    /// An older copy of the directory may have brought segments back that were recycled. A start would refuse them.
    fn set_strangers_aside(&mut self) -> Result<(), DiskError> {
        let mut strangers = self.log.segments()?.into_iter().filter(|(number, _)| !self.segments.contains_key(number));
        strangers.try_for_each(|(number, _)| self.log.set_aside(number))
    }

    /// Runs a check of a segment, and reports damage at once, so that the write under way is not acknowledged.
    fn inspect(&mut self, number: SegmentNumber, check: impl FnOnce(&mut Segment, &File)) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        check(segment, &self.log.open[&number]);
        if segment.is_damaged {
            self.guard.found(&self.log.path(number), Loss::Changed);
        }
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
        self.inspect(segment, |written, file| written.before_write(file, offset, bytes));
        self.log.write(segment, offset, bytes)
    }

    fn sync(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        self.log.sync(segment)?;
        self.inspect(segment, Segment::check_postponed);
        Ok(())
    }

    fn sync_directory(&mut self) -> Result<(), DiskError> {
        self.log.sync_directory()
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use rustix::fs::{Advice, fadvise};

    use super::*;

    const BLOCK_BYTES: u64 = 8_192;

    /// Whether a write at this offset finds damage, if the block before it was harmed and has left the cache.
    fn finds_damage(offset: u64, harm: impl Fn(&File)) -> bool {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&[1; 2 * BLOCK_BYTES as usize], 0).unwrap();
        let mut segment = Segment::new(Stamp::of(&file.metadata().unwrap()), Sample::read(&file, 0).ok());
        harm(&file);
        file.sync_all().unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();

        let block = [2; BLOCK_BYTES as usize];
        segment.before_write(&file, offset, &block);
        file.write_all_at(&block, offset).unwrap();
        segment.check_postponed(&file);
        segment.is_damaged
    }

    #[test]
    fn damage_to_a_cold_page_is_found_before_the_next_write_is_acknowledged() {
        assert!(finds_damage(BLOCK_BYTES, |file| file.write_all_at(b"older", 0).unwrap()));
        assert!(finds_damage(BLOCK_BYTES, |file| file.set_len(0).unwrap()));
        assert!(finds_damage(0, |file| file.set_len(0).unwrap()));
    }

    #[test]
    fn a_cold_page_is_no_damage() {
        assert!(!finds_damage(BLOCK_BYTES, |_| {}));
        assert!(!finds_damage(0, |_| {}), "the first block of a spare replaces its sample");
    }
}
