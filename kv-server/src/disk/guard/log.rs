//! Guards the segments of the log. All of them are open, so a deleted one can always be written back.
//!
//! Invariant: a shortened segment that is in use is never filled up. It would then pass for a log that ends earlier, and
//! a start would forget acknowledged writes in silence.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt, sync::Arc, time::Instant};

use kv_core::disk::{DiskError, DiskErrorKind, LogDisk, SegmentNumber};

use super::{FileGuard, Loss};
use crate::disk::{DataPath, RealLog, Stat, copies::Source, is_absent, page_cache, removal};

/// The start of a block has its number and checksum.
const SAMPLE_BYTES: usize = 64;

/// The log of a running node.
pub(crate) struct GuardedLog {
    log: RealLog,
    guard: Arc<FileGuard>,
    segments: BTreeMap<SegmentNumber, Segment>,
    /// The highest segment that was written. Those above it are spares, whose content means nothing.
    current: Option<SegmentNumber>,
}

struct Segment {
    bytes: u64,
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
    fn new(bytes: u64, sample: Option<Sample>) -> Self {
        Self { bytes, is_damaged: false, sample, postponed: None }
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
        self.is_damaged |= file.metadata().is_ok_and(|now| now.len() != self.bytes);
    }

    /// Checks the content and the name. A failing disk is left to the next read or write.
    fn loss(&mut self, file: &File, path: &DataPath) -> Option<Loss> {
        self.check_length(file);
        self.check_sample(file, self.sample);
        if self.is_damaged {
            return Some(Loss::Changed);
        }
        match path.stat() {
            Ok(found) => Stat::of(file).is_ok_and(|own| own.id != found.id).then_some(Loss::Replaced),
            Err(error) => is_absent(&error).then_some(Loss::Deleted),
        }
    }
}

impl GuardedLog {
    /// Opens the log of the guard's directory, with all its segments.
    pub(crate) fn open(guard: &Arc<FileGuard>) -> Result<Self, DiskError> {
        let mut log = RealLog::open_at(guard.root().join("log"))?;
        guard.directories.adopt(&log.directory);

        let creator = Arc::clone(guard);
        log.next.create_with(move |path| {
            // After a disturbance the file is begun again later, as on a full disk.
            let created = creator.make_way(path).and_then(|()| path.create_new());
            created.map_err(|error| {
                if creator.is_disturbance(&error) { io::Error::new(io::ErrorKind::StorageFull, error) } else { error }
            })
        });

        let mut segments = BTreeMap::new();
        for (number, bytes) in log.segments()? {
            segments.insert(number, Segment::new(bytes, Sample::read(log.file(number)?, 0).ok()));
        }
        Ok(Self { log, guard: Arc::clone(guard), segments, current: None })
    }

    /// Begins to read the pages that the next writes need.
    pub(crate) fn read_ahead(&mut self, now: Instant) {
        self.log.read_ahead(now);
    }

    /// Writes lost segments back. Returns the last one whose content is gone, which the log has to vacate.
    pub(crate) fn check(&mut self) -> Option<SegmentNumber> {
        // A link to the directory may be all that is lost.
        let _repairs_report_it = self.guard.make_directory(&self.log.directory);

        // All losses are noted before the first repair, so that the node does not seem whole in between.
        let mut lost = Vec::new();
        for (&number, segment) in &mut self.segments {
            let path = self.log.path(number);
            match segment.loss(&self.log.open[&number], &path) {
                Some(loss) => {
                    self.guard.found(&path, loss);
                    lost.push(number);
                }
                None => self.guard.settled(&path),
            }
        }

        let is_in_use = |number| self.current.is_none_or(|current| number <= current);
        let (damaged, repairable): (Vec<_>, Vec<_>) =
            lost.into_iter().partition(|number| self.segments[number].is_damaged && is_in_use(*number));

        // The strangers go first, because the node counts as whole after the last copy.
        self.set_strangers_aside();
        repairable.into_iter().for_each(|number| self.write_back(number));

        if let Some(current) = self.current {
            self.unshare(current);
        }
        damaged.last().copied()
    }

    fn write_back(&mut self, number: SegmentNumber) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        let source = if segment.is_damaged { Source::Zeros } else { Source::Open(&self.log.open[&number]) };
        let Some(file) = self.guard.write_back(&self.log.path(number), source, segment.bytes, 0) else { return };

        if segment.is_damaged {
            *segment = Segment::new(segment.bytes, Sample::read(&file, 0).ok());
        }
        self.log.open.insert(number, file);
    }

    /// An older copy of the directory may have brought segments back that were recycled. A start would refuse them.
    fn set_strangers_aside(&mut self) {
        for (number, _) in self.log.segments().unwrap_or_default() {
            if !self.segments.contains_key(&number) {
                self.guard.set_aside(&self.log.path(number));
            }
        }
    }

    /// Leaves a segment to a copy that was made with hard links. A running node does not stop for such a copy.
    fn unshare(&mut self, number: SegmentNumber) {
        let Err(error) = self.log.unshare(number) else { return };

        let path = self.log.path(number);
        if self.log.open.get(&number).is_some_and(|file| !path.names(file)) {
            // The failure came after the rename, so no write to the open file may be acknowledged.
            self.guard.found(&path, Loss::Replaced);
        } else if let Some(unsaid) = self.guard.failures.check() {
            tracing::warn!(%error, unsaid, "the node writes to a segment that a copy shares, so that copy is useless");
        }
    }

    /// Whether a segment's name leads to its own, unchanged file, in a directory that the node may change.
    fn is_in_place(&mut self, number: SegmentNumber) -> bool {
        let Some(segment) = self.segments.get_mut(&number) else { return false };
        self.guard.make_directory(&self.log.directory).is_ok()
            && segment.loss(&self.log.open[&number], &self.log.path(number)).is_none()
    }

    /// Takes the result of a change of names. If another program has disturbed that, the next check completes it.
    fn unless_disturbed(&self, what: &str, path: &DataPath, result: io::Result<()>) -> Result<(), DiskError> {
        match result {
            Err(error) if !self.guard.is_disturbance(&error) => Err(path.error(what, &error)),
            _ => Ok(()),
        }
    }

    /// Gives a file the name of a segment, and syncs that.
    fn name(&self, file: &DataPath, number: SegmentNumber) -> Result<(), DiskError> {
        let path = self.log.path(number);
        let renamed = self.guard.make_way(&path).and_then(|()| file.rename(&path));
        self.unless_disturbed("rename", file, renamed.and_then(|()| self.log.directory.sync()))
    }

    /// Runs a check of a segment, and reports damage at once, so that the write under way is not acknowledged.
    fn inspect(&mut self, number: SegmentNumber, check: impl FnOnce(&mut Segment, &File)) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        check(segment, &self.log.open[&number]);
        if segment.is_damaged {
            self.guard.found(&self.log.path(number), Loss::Changed);
        }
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
        // The log can't go on without this file, and an exit would close the others.
        let file = loop {
            match self.log.next.take(bytes) {
                Err(error) if error.kind == DiskErrorKind::Full && self.current.is_some() => {
                    self.check();
                    if !(self.guard.lacks_files() && self.guard.pause()) {
                        break self.log.next.take(bytes)?;
                    }
                }
                taken => break taken?,
            }
        };

        if self.log.next.path().names(&file) {
            self.name(self.log.next.path(), segment)?;
        }
        self.segments.insert(segment, Segment::new(bytes, Some(Sample { offset: 0, bytes: [0; SAMPLE_BYTES] })));
        self.log.open.insert(segment, file);

        if !self.is_in_place(segment) {
            self.check();
        }
        Ok(())
    }

    fn rename(&mut self, from: SegmentNumber, to: SegmentNumber) -> Result<(), DiskError> {
        if self.is_in_place(from) {
            self.name(&self.log.path(from), to)?;
        }
        if let (Some(file), Some(segment)) = (self.log.open.remove(&from), self.segments.remove(&from)) {
            self.log.open.insert(to, file);
            self.segments.insert(to, segment);
        }
        self.guard.renamed(&self.log.path(from), &self.log.path(to));

        // A damaged segment is a spare now, and zeros can replace it.
        if !self.is_in_place(to) {
            self.check();
        }
        Ok(())
    }

    fn remove(&mut self, segment: SegmentNumber) -> Result<(), DiskError> {
        let path = self.log.path(segment);
        if self.is_in_place(segment) {
            self.unless_disturbed("remove", &path, path.remove_file().and_then(|()| self.log.directory.sync()))?;
        } else {
            self.guard.set_aside(&path);
        }

        self.segments.remove(&segment);
        self.log.open.remove(&segment).into_iter().for_each(removal::free);
        self.guard.settled(&path);
        Ok(())
    }

    fn read(&mut self, segment: SegmentNumber, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.log.read(segment, offset, into)
    }

    fn write(&mut self, segment: SegmentNumber, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        // After the start, a segment that a copy shares must not end the node.
        if self.current.is_some_and(|current| segment > current) {
            self.unshare(segment);
        }
        self.current = self.current.max(Some(segment));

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
        let mut segment = Segment::new(2 * BLOCK_BYTES, Sample::read(&file, 0).ok());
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
