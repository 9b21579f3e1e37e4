//! The different ways to read a section of a checkpoint file: blocking, non-blocking, as a background fetch for the
//! event loop, and in batches.

use std::{
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{atomic::Ordering, mpsc},
    time::Instant,
};

use bytes::Bytes;
use kv_core::{
    disk::{Lookup, NotRead, StoreError},
    file_tree::{Extent, OpenFile, Row},
    io::Fetch,
};

use super::{
    KeyIndex, TreeFile, page_cache,
    readers::{CHECKPOINT_THREADS_MAX, Lane},
};
use crate::support::locks::lock;

impl KeyIndex {
    /// Loads the parts of the checkpoint files that a lookup needs into memory, and then calls `ended`. The work runs
    /// on a reader thread.
    pub(crate) fn fetch(&self, fetch: Box<Fetch>, ended: impl FnOnce(Box<Fetch>) + Send + 'static) {
        let lane = match fetch.lookup {
            _ if !fetch.is_for_a_read() => Lane::Shards,
            Lookup::Key(_) => Lane::Gets,
            Lookup::Span(_) => Lane::Scans,
        };
        self.shared.index_metrics.fetches.inc();
        let index = self.clone();
        self.shared.readers.run(lane, move || {
            // Without this wait, a flood of fetches could evict sections from the cache before the event loop has used
            // them.
            index.shared.sections.wait_for_capacity();
            let read = || index.tree(fetch.replica)?.fetch(&fetch.lookup, &TreeFile::fetch);
            // Ignore failures. The event loop retries the lookup, hits the same failure and handles it.
            let _failed = catch_unwind(AssertUnwindSafe(read));
            ended(fetch);
        });
    }

    /// Starts a new event loop iteration for the block cache and for the limiter on slow disk reads, both of which keep
    /// per-iteration state. Call this at the start of each iteration, after collecting the completed background reads.
    pub(crate) fn begin_turn(&self) {
        self.shared.sections.begin_turn();
        lock(&self.shared.stalls).begin_turn();
    }

    /// Stops and joins the reader threads, so that their jobs no longer keep the key index open. The index must not be
    /// read afterwards.
    pub(crate) fn close(self) {
        for thread in self.shared.readers.close() {
            let _jobs_do_not_panic = thread.join();
        }
    }
}

impl TreeFile {
    /// Tries to read a section (block of records) of a checkpoint file without blocking the event loop. An I/O error is
    /// treated as a cache miss. If the error persists, a later blocking read reports it.
    pub(super) fn try_read(&self, extent: &Extent) -> Result<Bytes, NotRead> {
        let record_bytes = if extent.is_one_record { extent.record_bytes } else { 0 };
        let cached = self.shared.sections.get((self.number, extent.offset));
        cached.or_else(|| self.read_unless_slow(extent)).ok_or(NotRead::Cold { record_bytes })
    }

    fn read_unless_slow(&self, extent: &Extent) -> Option<Bytes> {
        let mut stalls = lock(&self.shared.stalls);
        let began = Instant::now();
        if !stalls.allows_read(began) {
            return None;
        }

        // If the system can't tell whether a read would block, read anyway. `stalls` limits how much time the event
        // loop loses.
        let stored = self.read_cached(extent).unwrap_or_else(|_| self.read_at(extent.offset, extent.bytes).ok());
        let records = stored.and_then(|stored| self.decompress(extent, stored).ok());
        stalls.record_read(began, began.elapsed(), extent.record_bytes);

        // Consumers read their messages in order, so a section that is read twice in a row is likely to be read again.
        let is_repeated = self.last_read.swap(extent.offset, Ordering::Relaxed) == extent.offset;
        if extent.is_compressed() || (is_repeated && !extent.is_one_record) {
            self.shared.sections.put((self.number, extent.offset), records.clone()?);
        }
        records
    }

    pub(super) fn fetch(&self, extent: &Extent) -> Result<Bytes, StoreError> {
        let sections = &self.shared.sections;
        let place = (self.number, extent.offset);
        sections.get(place).map_or_else(|| self.read(extent).inspect(|read| sections.put(place, read.clone())), Ok)
    }

    /// Reads a section's stored bytes if they are in the page cache, and returns `None` if they are not.
    ///
    /// # Errors
    /// Fails if the file can't be opened, or if the system can't tell whether the read would block.
    fn read_cached(&self, extent: &Extent) -> io::Result<Option<Bytes>> {
        let unsupported = &self.shared.cached_reads_unsupported;
        if unsupported.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let file = self.open()?;
        let mut bytes = vec![0; extent.bytes];
        let read = page_cache::read_cached(&file, &mut bytes, extent.offset);
        Ok(read.inspect_err(|_| unsupported.store(true, Ordering::Relaxed))?.then(|| self.record_read(bytes)))
    }

    fn record_read(&self, bytes: Vec<u8>) -> Bytes {
        self.shared.index_metrics.reads.inc();
        self.shared.index_metrics.read_bytes.inc_by(bytes.len() as u64);
        bytes.into()
    }

    fn read_error(&self, error: &io::Error) -> StoreError {
        StoreError(self.shared.files.root.join(&self.path).error("read", error).message)
    }
}

impl OpenFile for TreeFile {
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError> {
        let read = self.open().and_then(|file| read_blocking(&file, offset, count));
        Ok(self.record_read(read.map_err(|error| self.read_error(&error))?))
    }

    fn read_ahead(&self, bytes: Range<u64>) {
        if let Ok(file) = self.open() {
            page_cache::read_ahead(&file, bytes);
        }
    }

    fn read_all(extents: &[(&Self, Extent)]) -> Result<Vec<Bytes>, StoreError> {
        let mut all = vec![Bytes::new(); extents.len()];
        let mut cold = Vec::new();
        // Open each file only once, no matter how small the open file cache is.
        let mut handles = std::collections::BTreeMap::new();
        for (at, (file, extent)) in extents.iter().enumerate() {
            if let Ok(Some(bytes)) = file.read_cached(extent) {
                all[at] = file.decompress(extent, bytes)?;
            } else {
                let handle =
                    handles.entry(file.number).or_insert_with(|| file.open().map_err(|error| file.read_error(&error)));
                cold.push((at, handle.clone()?, extent.offset, extent.bytes));
            }
        }
        if cold.is_empty() {
            return Ok(all);
        }

        // Read the uncached sections in parallel, so that the disk can serve many requests concurrently.
        let (done, results) = mpsc::channel();
        for part in cold.chunks(cold.len().div_ceil(CHECKPOINT_THREADS_MAX)) {
            let part = part.to_vec();
            let done = done.clone();
            extents[0].0.shared.readers.run(Lane::Checkpoints, move || {
                let read = part.into_iter().map(|(at, file, offset, count)| (at, read_blocking(&file, offset, count)));
                let _another_has_failed = done.send(read.collect::<Vec<_>>());
            });
        }

        // The loop below only finishes once all senders are dropped, including this one.
        drop(done);
        for (at, read) in results.into_iter().flatten() {
            let (file, extent) = &extents[at];
            let stored = file.record_read(read.map_err(|error| file.read_error(&error))?);
            all[at] = file.decompress(extent, stored)?;
        }
        Ok(all)
    }

    fn cached_row(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        let row = lock(&self.shared.rows).get(self.number, key)?;
        Ok(row.inspect(|_| self.shared.index_metrics.row_hits.inc()))
    }

    fn offer_row(&self, key: &[u8], row: &Row) {
        let mut rows = lock(&self.shared.rows);
        rows.offer(self.number, key, row);
        self.shared.index_metrics.rows.set(rows.bytes() as f64);
    }

    fn path(&self) -> &str {
        &self.path
    }

    fn count_absent_key(&self, has_passed_a_filter: bool) {
        let meters = &self.shared.index_metrics;
        if has_passed_a_filter { meters.false_positives.inc() } else { meters.skipped.inc() }
    }
}

fn read_blocking(file: &File, offset: u64, count: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; count];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}
