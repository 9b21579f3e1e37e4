//! Preallocates the next WAL segment in the background.
//!
//! A segment must be zero-filled on disk before it is used. Doing that on the WAL thread would stall all requests. The
//! file gets its final name when the WAL takes it, and a file that is never taken is removed at the next start. The WAL
//! decides when a new segment is needed.

use std::{
    fmt,
    fs::File,
    io,
    os::unix::fs::FileExt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kv_core::disk::{DiskError, DiskErrorKind};

use super::{DataPath, Probe, removal::with_freed_space};

/// Size of the chunks in which a new WAL segment is zero-filled, in bytes. Each chunk is normally fsynced, so a
/// concurrent WAL fsync waits behind at most this much data.
///
/// On a disk that writes 1 GiB per second, quadrupling this size raises the p99.9 put latency by 3 to 5 ms. Pausing
/// between chunks does not reduce that latency.
const CHUNK_BYTES: u64 = 256 * 1024;
/// Minimum delay between attempts to preallocate a segment while the disk is full, since each attempt briefly uses up
/// the remaining space.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Manages the zero-filled file that is preallocated to become the next WAL segment.
#[derive(Debug)]
pub(super) struct NextSegment {
    allocator: SegmentAllocator,
    bytes: u64,
    retry_delay: Duration,
    state: State,
}

/// Creates and zero-fills the file for the next WAL segment. Can run on any thread.
#[derive(Clone)]
struct SegmentAllocator {
    path: DataPath,
    create: Arc<Create>,
}

type Create = dyn Fn(&DataPath) -> io::Result<File> + Send + Sync;

impl fmt::Debug for SegmentAllocator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

#[derive(Debug)]
enum State {
    None,
    Allocating { thread: JoinHandle<io::Result<File>>, control: Arc<AllocationControl> },
    Ready(File),
    Failed { error: DiskError, at: Instant },
}

/// State through which the WAL thread cancels or paces the thread that preallocates the next segment.
#[derive(Debug, Default)]
struct AllocationControl {
    is_cancelled: AtomicBool,
    /// Number of bytes written to the WAL since preallocation started.
    log_bytes: AtomicU64,
}

impl AllocationControl {
    /// Returns whether to fsync the WAL segment that is being preallocated, which is now `file_bytes` long. The fsync
    /// is skipped while this file is growing less than twice as fast as the WAL.
    ///
    /// The disk alternates between the WAL's fsyncs and these, so fsyncing every chunk would allow only one chunk per
    /// WAL write. With large writes, the WAL would then fill its segment before the next one is ready, and all requests
    /// would stall.
    fn should_sync(&self, file_bytes: u64) -> bool {
        file_bytes >= 2 * self.log_bytes.load(Relaxed)
    }
}

impl NextSegment {
    /// Creates an idle preallocator that will write the next segment's file at `path`.
    pub(super) fn new(path: impl Into<DataPath>) -> Self {
        let allocator = SegmentAllocator { path: path.into(), create: Arc::new(DataPath::create_new) };
        Self { allocator, bytes: 0, retry_delay: RETRY_DELAY, state: State::None }
    }

    /// Overrides the function that creates the empty segment file.
    pub(super) fn create_with(&mut self, create: impl Fn(&DataPath) -> io::Result<File> + Send + Sync + 'static) {
        self.allocator.create = Arc::new(create);
    }

    /// Returns the temporary path that the file has until it becomes a segment.
    pub(super) fn path(&self) -> &DataPath {
        &self.allocator.path
    }

    /// Starts preallocating a WAL segment file of `bytes` bytes in the background, unless that is already in progress
    /// or done. Returns `true` once [`Self::take`] can be called without waiting for the background thread.
    ///
    /// # Errors
    /// Fails if the file could not be created. If the disk was full, a later call retries after a delay. Other errors
    /// are permanent.
    pub(super) fn prepare(&mut self, bytes: u64) -> Result<bool, DiskError> {
        if matches!(&self.state, State::Allocating { thread, .. } if thread.is_finished()) {
            self.join();
        }
        match &self.state {
            State::Ready(_) if self.bytes == bytes => return Ok(true),
            State::Allocating { .. } if self.bytes == bytes => return Ok(false),
            State::Failed { error, at } if error.kind != DiskErrorKind::Full || at.elapsed() < self.retry_delay => {
                return Err(error.clone());
            }
            _ => {}
        }

        // There is no usable file and none is being created. First discard any file of a different length.
        self.stop();
        self.bytes = bytes;
        let control = Arc::<AllocationControl>::default();
        let allocator = self.allocator.clone();
        let shared = Arc::clone(&control);
        let thread =
            thread::Builder::new().name("log-next".to_owned()).spawn(move || allocator.allocate(bytes, &shared));
        // If the thread can't be spawned, `take` creates the file synchronously.
        let Ok(thread) = thread else { return Ok(true) };
        self.state = State::Allocating { thread, control };
        Ok(false)
    }

    /// Records a WAL write, so that a preallocation in progress can keep pace with the WAL.
    pub(super) fn record_log_write(&self, bytes: usize) {
        if let State::Allocating { control, .. } = &self.state {
            control.log_bytes.fetch_add(bytes as u64, Relaxed);
        }
    }

    /// Returns the zero-filled and synced segment file, waiting for it or creating it if necessary. The caller still
    /// has to rename it.
    ///
    /// # Errors
    /// Returns `Full` if the disk is full, in which case the partial file is removed. After any other error, the caller
    /// must stop.
    pub(super) fn take(&mut self, bytes: u64) -> Result<File, DiskError> {
        if bytes != self.bytes {
            self.stop();
        }
        self.join();
        match std::mem::replace(&mut self.state, State::None) {
            State::Ready(file) => Ok(file),
            State::Failed { error, .. } if error.kind != DiskErrorKind::Full => Err(error),
            // The disk may have free space by now, and the caller can't wait for the retry delay.
            State::None | State::Allocating { .. } | State::Failed { .. } => {
                self.allocator.allocate(bytes, &AllocationControl::default()).map_err(|error| self.failure(&error))
            }
        }
    }

    /// Waits for the thread that preallocates the next WAL segment, if one is running, and stores its result.
    fn join(&mut self) {
        if !matches!(self.state, State::Allocating { .. }) {
            return;
        }
        let State::Allocating { thread, .. } = std::mem::replace(&mut self.state, State::None) else { return };
        let result = thread.join().unwrap_or_else(|_| Err(io::Error::other("the thread that creates it panicked")));
        self.state = match result {
            Ok(file) => State::Ready(file),
            Err(error) => State::Failed { error: self.failure(&error), at: Instant::now() },
        };
    }

    /// Cancels the preallocation of the next WAL segment, waits for its thread to exit, and removes the segment's file.
    fn stop(&mut self) {
        if let State::Allocating { control, .. } = &self.state {
            control.is_cancelled.store(true, Relaxed);
        }
        self.join();
        if let State::Ready(file) = std::mem::replace(&mut self.state, State::None) {
            self.allocator.remove(&file);
        }
    }

    fn failure(&self, error: &io::Error) -> DiskError {
        self.path().error("create the next log segment", error)
    }
}

impl Drop for NextSegment {
    fn drop(&mut self) {
        self.stop();
    }
}

impl SegmentAllocator {
    /// Creates the segment file, fills it with zeros and syncs it. On failure, the incomplete file is removed.
    fn allocate(&self, bytes: u64, control: &AllocationControl) -> io::Result<File> {
        let file = (self.create)(&self.path)?;
        write_zeros(&file, bytes, control).inspect_err(|_| self.remove(&file))?;
        Ok(file)
    }

    fn remove(&self, file: &File) {
        if matches!(self.path.probe(file), Ok(Probe::Own)) {
            let _or_the_next_start_does = self.path.remove_file();
        }
    }
}

fn write_zeros(file: &File, bytes: u64, control: &AllocationControl) -> io::Result<()> {
    let zeros = vec![0; CHUNK_BYTES as usize];
    let mut offset = 0;
    while offset < bytes {
        if control.is_cancelled.load(Relaxed) {
            return Err(io::Error::other("it is not needed any more"));
        }
        let count = (bytes - offset).min(CHUNK_BYTES);
        let piece = &zeros[..usize::try_from(count).expect("at most a piece")];
        with_freed_space(|| file.write_all_at(piece, offset))?;
        offset += count;
        if control.should_sync(offset) {
            file.sync_data()?;
        }
    }
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::fs::{self, OpenOptions};

    use super::*;

    const BYTES: u64 = CHUNK_BYTES + 512;

    /// Takes the preallocated segment file and returns its length. Also unlinks the file's temporary path, since the
    /// WAL would free that path by renaming the file.
    fn taken(next: &mut NextSegment, bytes: u64) -> u64 {
        let file = next.take(bytes).unwrap();
        next.path().remove_file().unwrap();
        file.metadata().unwrap().len()
    }

    fn prepared(next: &mut NextSegment) {
        while !next.prepare(BYTES).unwrap() {
            thread::yield_now();
        }
    }

    #[test]
    fn a_segment_is_prepared_in_the_background_and_taken_once() {
        let directory = tempfile::tempdir().unwrap();
        let mut next = NextSegment::new(directory.path().join("next.new"));
        prepared(&mut next);
        assert!(next.prepare(BYTES).unwrap());
        let mut bytes = fs::read(next.path().display_path()).unwrap();
        assert_eq!(bytes.len() as u64, BYTES);
        assert!(bytes.iter().all(|byte| *byte == 0));
        // Write a marker to verify that `take` returns the file that was prepared.
        OpenOptions::new().write(true).open(next.path().display_path()).unwrap().write_all_at(b"mark", 512).unwrap();
        let file = next.take(BYTES).unwrap();
        assert_eq!(file.metadata().unwrap().len(), BYTES);
        file.read_exact_at(&mut bytes[..4], 512).unwrap();
        assert_eq!(&bytes[..4], b"mark");
        assert!(!next.prepare(BYTES).unwrap(), "the next one is begun");
    }

    #[test]
    fn a_segment_needs_fewer_syncs_than_the_log_takes_to_fill_one() {
        const PIECES: u64 = 64;
        let directory = tempfile::tempdir().unwrap();
        for (block_bytes, expected) in [(4_096, PIECES), (512 * 1024, 17), (4 * 1024 * 1024, 3)] {
            let mut next = NextSegment::new(directory.path().join("next.new"));
            next.prepare(512).unwrap();
            let State::Allocating { control, .. } = &next.state else { panic!("{next:?}") };

            // Simulate the WAL writing one block during each sync of the new segment.
            let mut syncs = 0;
            for pieces in 1..=PIECES {
                if control.should_sync(pieces * CHUNK_BYTES) {
                    syncs += 1;
                    next.record_log_write(block_bytes);
                }
            }
            assert_eq!(syncs, expected, "blocks of {block_bytes} B");
        }
    }

    #[test]
    fn a_segment_that_was_not_prepared_is_created_when_it_is_taken() {
        let directory = tempfile::tempdir().unwrap();
        let mut next = NextSegment::new(directory.path().join("next.new"));
        assert_eq!(taken(&mut next, 512), 512);
        prepared(&mut next);
        assert_eq!(taken(&mut next, 1_024), 1_024);
        next.prepare(BYTES).unwrap();
        assert_eq!(taken(&mut next, BYTES), BYTES, "one that is being made is awaited");
    }

    #[test]
    fn a_failure_is_reported_and_only_a_full_disk_is_retried() {
        let directory = tempfile::tempdir().unwrap();
        let mut next = NextSegment::new(directory.path().join("gone").join("next.new"));
        let failure = loop {
            match next.prepare(BYTES) {
                Ok(ready) => assert!(!ready),
                Err(error) => break error,
            }
            thread::yield_now();
        };
        assert_eq!(failure.kind, DiskErrorKind::NotFound);
        fs::create_dir(directory.path().join("gone")).unwrap();
        assert_eq!(next.prepare(BYTES).unwrap_err(), failure);
        assert_eq!(next.take(BYTES).unwrap_err(), failure);
    }

    #[test]
    fn a_full_disk_is_retried_after_a_pause_or_when_the_segment_is_needed() {
        let directory = tempfile::tempdir().unwrap();
        let full = DiskError::new(DiskErrorKind::Full, "no room");
        let failed = || State::Failed { error: full.clone(), at: Instant::now() };
        let mut next = NextSegment::new(directory.path().join("next.new"));
        next.state = failed();
        next.retry_delay = Duration::MAX;
        assert_eq!(next.prepare(BYTES).unwrap_err(), full);
        assert_eq!(taken(&mut next, BYTES), BYTES);
        next.state = failed();
        next.retry_delay = Duration::ZERO;
        prepared(&mut next);
    }

    #[test]
    fn drop_stops_the_preallocation_thread() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("next.new");
        let mut next = NextSegment::new(path.clone());
        assert!(!next.prepare(1 << 40).unwrap());
        drop(next);
        assert!(!path.exists());
    }
}
