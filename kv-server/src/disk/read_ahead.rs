//! Prefetches the pages that the WAL will write next into the page cache.
//!
//! A WAL block can end in the middle of a page. If that page is not cached, the kernel has to read it before the write,
//! which stalls all puts. Spare segments are idle, so their pages are among the first to be evicted. This module only
//! gives hints to the kernel and never writes anything.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{Seek, SeekFrom},
    time::{Duration, Instant},
};

use kv_core::disk::SegmentNumber;

use super::page_cache;

/// Number of bytes past the tail of the WAL to keep in the page cache.
const WINDOW_BYTES: u64 = 1024 * 1024;
/// Size of one read-ahead request, in bytes. Linux truncates requests to a per-device limit, which is rarely lower than
/// this.
const CHUNK_BYTES: u64 = 128 * 1024;
/// Size in bytes of the largest WAL write after which the following pages are still prefetched. A write only stalls on
/// reading its last, partial page, so for larger writes, prefetching every page costs more than it saves.
const BLOCK_BYTES_MAX: u64 = WINDOW_BYTES / 2;
/// Interval at which the whole read-ahead window is requested again, since its pages may be evicted before a slowly
/// growing WAL reaches them.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks the tail of the WAL and how far past it read-ahead was requested.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    segment: SegmentNumber,
    tail: u64,
    last_block_bytes: u64,
    /// The offset in the current WAL segment up to which the kernel was asked to prefetch pages. It can exceed the
    /// segment's size, in which case the excess refers to the next segment.
    requested_until: u64,
    /// When the whole read-ahead window was last requested, or `None` if nothing was requested since the WAL moved to
    /// its current segment.
    renewed_at: Option<Instant>,
}

impl ReadAhead {
    pub(super) fn record_write(&mut self, segment: SegmentNumber, offset: u64, bytes: usize) {
        if segment != self.segment {
            *self = Self { segment, ..Self::default() };
        }
        self.last_block_bytes = bytes as u64;
        self.tail = offset + self.last_block_bytes;
    }

    /// Asks the kernel to prefetch any pages just past the WAL's tail that were not requested yet. This doesn't block,
    /// and most calls have nothing to do.
    pub(super) fn advance(&mut self, segments: &BTreeMap<SegmentNumber, File>, now: Instant) {
        if self.renewed_at.is_none_or(|at| now >= at + RENEWAL_INTERVAL) {
            self.renewed_at = Some(now);
            self.requested_until = 0;
        }

        let from = self.requested_until.max(self.tail - self.tail % CHUNK_BYTES);
        let until = (self.tail + WINDOW_BYTES).next_multiple_of(CHUNK_BYTES);
        if from >= until || self.last_block_bytes > BLOCK_BYTES_MAX {
            return;
        }
        self.requested_until = until;

        let Some(mut current) = segments.get(&self.segment) else { return };
        let Ok(segment_bytes) = current.seek(SeekFrom::End(0)) else { return };
        let next = segments.get(&SegmentNumber(self.segment.0 + 1));
        for offset in (from..until).step_by(CHUNK_BYTES as usize) {
            let (file, offset) = next.zip(offset.checked_sub(segment_bytes)).unwrap_or((current, offset));
            page_cache::read_ahead(file, offset..offset + CHUNK_BYTES);
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use kv_core::disk::LogDisk;
    use rustix::fs::{Advice, fadvise};

    use super::*;
    use crate::disk::RealLog;

    const SEGMENT_BYTES: u64 = 2 * WINDOW_BYTES;
    const SEGMENTS: [SegmentNumber; 2] = [SegmentNumber(1), SegmentNumber(2)];
    const BLOCK: [u8; 11 * 512] = [1; 11 * 512];

    /// Returns whether this thread issues a read to the storage device while running `call`.
    fn reads_device(call: impl FnOnce()) -> bool {
        let count = || {
            let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap_or_default();
            counts.lines().find(|line| line.starts_with("read_bytes")).map(str::to_owned)
        };
        let before = count();
        call();
        count() != before
    }

    fn evict(log: &mut RealLog) {
        for file in log.open.values() {
            // Finish all pending I/O first, because pages that are being read or written can't be evicted.
            std::os::unix::fs::FileExt::read_exact_at(file, &mut vec![0; SEGMENT_BYTES as usize], 0).unwrap();
            file.sync_all().unwrap();
            fadvise(file, 0, None, Advice::DontNeed).unwrap();
        }
    }

    /// Creates a WAL, evicts it from the page cache, and writes one block to it. Returns `None` on file systems where a
    /// write to an uncached page doesn't read from the device, such as tmpfs.
    fn cold_log(directory: &tempfile::TempDir) -> Option<RealLog> {
        let mut log = RealLog::open(directory.path()).unwrap();
        SEGMENTS.iter().for_each(|segment| log.create(*segment, SEGMENT_BYTES).unwrap());
        evict(&mut log);
        reads_device(|| log.write(SEGMENTS[0], 0, &BLOCK).unwrap()).then_some(log)
    }

    /// Runs `check` on a new WAL with a cold page cache, retrying a few times, and panics if every attempt fails.
    ///
    /// A single attempt can fail by chance: the thread may read from the disk to page in its own code, or the system
    /// may evict a prefetched page. A bug in the WAL fails all attempts.
    #[track_caller]
    fn check_cold_log(check: impl Fn(&mut RealLog) -> Result<(), String>) {
        const RUNS_MAX: usize = 5;

        let failure = |_| {
            let directory = tempfile::tempdir().unwrap();
            check(&mut cold_log(&directory)?).err()
        };
        let failures: Vec<_> = (0..RUNS_MAX).map_while(failure).collect();
        assert!(failures.len() < RUNS_MAX, "{failures:?}");
    }

    fn ensure(holds: bool, failure: &str) -> Result<(), String> {
        if holds { Ok(()) } else { Err(failure.to_owned()) }
    }

    #[test]
    fn writes_to_cold_segments_seldom_read_the_device() {
        check_cold_log(|log| {
            let now = Instant::now();
            let mut reading = Vec::new();
            for segment in SEGMENTS {
                for offset in (0..SEGMENT_BYTES - BLOCK.len() as u64).step_by(BLOCK.len()) {
                    log.read_ahead(now);
                    if reads_device(|| log.write(segment, offset, &BLOCK).unwrap()) {
                        reading.push((segment, offset));
                    }
                }
            }

            ensure(reading.len() < 10, &format!("{} of 744 writes", reading.len()))?;
            ensure(!reading.contains(&(SEGMENTS[1], 0)), "the window does not reach into the next segment")
        });
    }

    #[test]
    fn an_evicted_window_is_read_again() {
        check_cold_log(|log| {
            let now = Instant::now();
            log.read_ahead(now);
            evict(log);

            ensure(!reads_device(|| log.read_ahead(now)), "it is read before its renewal")?;
            ensure(reads_device(|| log.read_ahead(now + RENEWAL_INTERVAL)), "it is not read at its renewal")
        });
    }

    #[test]
    fn nothing_is_read_ahead_of_a_very_long_block() {
        check_cold_log(|log| {
            log.write(SEGMENTS[0], 0, &vec![1; BLOCK_BYTES_MAX as usize + 512]).unwrap();
            ensure(!reads_device(|| log.read_ahead(Instant::now())), "the window is read")
        });
    }
}
