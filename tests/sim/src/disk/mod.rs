//! A simulated disk that can lose, tear and corrupt data and run out of space, like a real disk, but deterministically
//! for a given seed.
//!
//! # Fault model
//! - A sector of 512 bytes is written atomically. After a power loss, all synced sectors survive, along with an
//!   arbitrary subset of the unsynced ones. Likewise, an arbitrary subset of the directory entry changes survives
//!   unless their directory was synced afterwards.
//! - A failed sync marks the pages clean. They stay readable from the cache, but no later sync writes them.
//! - A failed write leaves a prefix of its sectors in the cache. A failed read returns no data. The disk can be full.
//! - A failed directory entry change (creating, linking, renaming or removing a file) has no effect. After a failed
//!   directory sync, the directory's changes remain unsynced.
//! - The disk can lie about syncs, returning `Ok` without making anything durable.
//! - Corruption can be injected: a flipped bit, a zeroed sector, a sector with foreign or stale data (a misdirected or
//!   lost write), or a lost file.
//! - Power can be lost between any two steps of a call ([`SimDisk::power_off_after`]), and an [`image`] of the disk can
//!   be taken before each step.
//!
//! *Not modelled*: partially written sectors (modern disks write 512 bytes atomically), reads that return wrong data
//! only once, and file systems that lose directory entries or sectors that were successfully synced.
//!
//! Handles are cheap to clone, and all clones of a [`SimDisk`] refer to the same disk. The caller supplies all
//! randomness. Operations take no simulated time. Instead, the disk counts its work, so that the simulator can charge
//! time for it.

mod checkpoint_files;
pub mod expected_log;
mod file;
mod file_trees;
mod files;
pub mod image;
mod log;
mod store;
mod tree;

use std::{cell::RefCell, collections::BTreeSet, rc::Rc};

use kv_core::disk::{DiskError, DiskErrorKind};

use self::{file::SimFile, tree::Tree};

pub use self::{
    checkpoint_files::CheckpointFile,
    file::SECTOR_BYTES,
    files::SimFileDisk,
    log::SimLogDisk,
    store::{AMPLE_PLAN, MemoryStore},
};

/// A node's simulated disk, with fault injection. Clones refer to the same disk.
#[derive(Clone, Debug)]
pub struct SimDisk {
    inner: Rc<RefCell<Inner>>,
}

/// Counters for a simulated disk's IO, which the simulator converts to elapsed time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Number of write operations.
    pub writes: u64,
    /// Total number of bytes written.
    pub bytes_written: u64,
    /// Number of file and directory syncs.
    pub syncs: u64,
    /// Number of read operations.
    pub reads: u64,
    /// Total number of bytes read.
    pub bytes_read: u64,
}

#[derive(Debug)]
struct Inner {
    tree: Tree,
    counters: DiskCounters,
    fail_sync: bool,
    fail_write: bool,
    fail_segment: bool,
    /// Number of directory entry changes and directory syncs that still succeed before one fails, if such a failure is
    /// scheduled.
    fail_directory_op_after: Option<u64>,
    bytes_max: Option<u64>,
    /// Total size of the files that were unlinked but are still open, in bytes.
    unlinked_bytes: u64,
    /// Number of mutating operations left before a scheduled power loss. `Some(0)` means that the power is off.
    steps_left: Option<u64>,
    fail_read: bool,
    ignores_syncs: bool,
    /// Number of mutating operations since the disk was created.
    steps: u64,
    /// The index of the mutating operation before which power is lost, counted from the creation of the disk.
    power_off_step: Option<u64>,
    /// An image of the disk from before each mutating operation, or `None` if recording is disabled.
    images: Option<Vec<image::Image>>,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl SimDisk {
    /// Creates an empty disk with no faults enabled.
    #[must_use]
    pub fn new() -> Self {
        let inner = Inner {
            tree: Tree::new(),
            counters: DiskCounters::default(),
            fail_sync: false,
            fail_write: false,
            fail_segment: false,
            fail_directory_op_after: None,
            bytes_max: None,
            unlinked_bytes: 0,
            steps_left: None,
            fail_read: false,
            ignores_syncs: false,
            steps: 0,
            power_off_step: None,
            images: None,
        };
        Self { inner: Rc::new(RefCell::new(inner)) }
    }

    /// Returns a handle to the WAL directory on this disk.
    #[must_use]
    pub fn log(&self) -> SimLogDisk {
        SimLogDisk::new(self.clone())
    }

    /// Returns a handle to the directory for immutable files on this disk.
    #[must_use]
    pub fn files(&self) -> SimFileDisk {
        SimFileDisk::new(self.clone())
    }

    /// Returns an independent copy of the disk with the same contents, caches and faults, but without recorded images.
    #[must_use]
    pub fn fork(&self) -> Self {
        let inner = self.inner.borrow();
        let fork = Inner { tree: inner.tree.clone(), images: None, unlinked_bytes: 0, ..*inner };
        Self { inner: Rc::new(RefCell::new(fork)) }
    }

    /// Returns the IO counters accumulated since the last call, and resets them.
    pub fn take_counters(&self) -> DiskCounters {
        std::mem::take(&mut self.inner.borrow_mut().counters)
    }

    /// Simulates a power loss, discarding a random subset of the unsynced changes.
    pub fn crash(&self, random: &mut fastrand::Rng) {
        // Often keep everything or nothing. Otherwise long runs of sectors would hardly ever survive or be lost
        // together.
        let name_percent = random_survival_percent(random);
        let sector_percent = random_survival_percent(random);
        let mut random_name = random.fork();
        self.crash_keeping(|| random_name.u8(0..100) < name_percent, |_, _| random.u8(0..100) < sector_percent);
    }

    /// Simulates a power loss in which the callbacks decide what survives. `keep_name` is called for each unsynced
    /// directory entry change in order, and `keep_sector` for each unsynced file sector.
    pub fn crash_keeping(&self, keep_name: impl FnMut() -> bool, keep_sector: impl FnMut(&str, u64) -> bool) {
        let mut inner = self.inner.borrow_mut();
        inner.tree.crash(keep_name, keep_sector);
        inner.power_on();
    }

    /// Simulates killing the process without a power loss. The caches keep their contents, and scheduled IO failures
    /// are cancelled.
    pub fn kill(&self) {
        self.inner.borrow_mut().power_on();
    }

    /// Returns the sectors that a power loss could discard, as (file path, sector number).
    #[must_use]
    pub fn unsynced(&self) -> Vec<(String, u64)> {
        self.inner.borrow().tree.unsynced()
    }

    /// Makes the next file sync fail.
    pub fn fail_next_sync(&self) {
        self.inner.borrow_mut().fail_sync = true;
    }

    /// Makes the next write fail after writing half of its sectors.
    pub fn fail_next_write(&self) {
        self.inner.borrow_mut().fail_write = true;
    }

    /// Makes the write that creates the next WAL segment fail halfway.
    pub fn fail_next_segment(&self) {
        self.inner.borrow_mut().fail_segment = true;
    }

    /// Lets the next `count` directory entry changes or directory syncs succeed, and makes the following one fail.
    pub fn fail_directory_op_after(&self, count: u64) {
        self.inner.borrow_mut().fail_directory_op_after = Some(count);
    }

    /// Makes the next file read fail.
    pub fn fail_next_read(&self) {
        self.inner.borrow_mut().fail_read = true;
    }

    /// Sets whether syncs return `Ok` without making anything durable.
    pub fn lie_about_syncs(&self, lies: bool) {
        self.inner.borrow_mut().ignores_syncs = lies;
    }

    /// Sets the disk's capacity in bytes, or removes the limit for `None`. Writes that would exceed the capacity fail.
    pub fn set_bytes_max(&self, bytes_max: Option<u64>) {
        self.inner.borrow_mut().bytes_max = bytes_max;
    }

    /// Returns the total size of all files on the disk, in bytes.
    #[must_use]
    pub fn bytes_used(&self) -> u64 {
        self.inner.borrow().bytes_used()
    }

    /// Returns the free space in bytes, or `None` if the disk's capacity is unlimited.
    #[must_use]
    pub fn bytes_free(&self) -> Option<u64> {
        let inner = self.inner.borrow();
        inner.bytes_max.map(|bytes_max| bytes_max.saturating_sub(inner.bytes_used()))
    }

    /// Schedules a power loss after `steps` more mutating operations (writes, syncs and directory entry changes). Calls
    /// then fail until [`SimDisk::crash`] or [`SimDisk::kill`] is called.
    pub fn power_off_after(&self, steps: u64) {
        self.inner.borrow_mut().steps_left = Some(steps);
    }

    /// Returns the number of mutating operations left before a scheduled power loss, or `None` if none is scheduled.
    #[must_use]
    pub fn steps_left(&self) -> Option<u64> {
        self.inner.borrow().steps_left
    }

    /// Checks whether the disk has lost power.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.inner.borrow().steps_left == Some(0)
    }

    /// Returns the paths of all files, sorted. WAL segments are under `log/`, and all other files are under `files/`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.inner.borrow().tree.paths()
    }

    /// Returns a file's contents as a process would read them, including unsynced writes, or `None` if the file doesn't
    /// exist.
    #[must_use]
    pub fn content(&self, path: &str) -> Option<Vec<u8>> {
        self.inner.borrow().tree.file(path).map(|file| file.content().to_vec())
    }

    /// Corrupts a file by replacing its contents, as if it had always had these bytes.
    pub fn replace(&self, path: &str, bytes: Vec<u8>) {
        self.corrupt_file(path, |file| file.replace(bytes));
    }

    /// Corrupts a file by flipping one bit.
    pub fn flip_bit(&self, path: &str, bit: u64) {
        let offset = usize::try_from(bit / 8).unwrap_or(usize::MAX);
        self.corrupt_file(path, |file| file.flip(offset, 1 << (bit % 8)));
    }

    /// Corrupts a file by zeroing one sector.
    pub fn zero_sector(&self, path: &str, sector: u64) {
        self.corrupt_file(path, |file| file.misplace(sector, &[0; SECTOR_BYTES]));
    }

    /// Corrupts a file by overwriting one sector with `bytes`, to simulate a misdirected or lost write.
    pub fn misplace_sector(&self, path: &str, sector: u64, bytes: &[u8]) {
        self.corrupt_file(path, |file| file.misplace(sector, bytes));
    }

    /// Simulates the loss of a file by durably removing it.
    pub fn lose_file(&self, path: &str) {
        let mut inner = self.inner.borrow_mut();
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        if inner.tree.remove(path).is_some()
            && let Some(parent) = inner.tree.find(parent)
        {
            inner.tree.sync_directory(parent);
        }
    }

    /// Flips a random bit or zeroes a random sector in a non-empty file whose path starts with `prefix`. Returns the
    /// file's path, or `None` if there is no such file.
    pub fn corrupt_any(&self, prefix: &str, random: &mut fastrand::Rng) -> Option<String> {
        let mut paths = self.paths();
        paths.retain(|path| path.starts_with(prefix) && self.content(path).is_some_and(|bytes| !bytes.is_empty()));
        let path = random.choice(paths)?;
        let bytes = self.content(&path)?.len() as u64;
        if random.bool() {
            self.flip_bit(&path, random.u64(0..bytes * 8));
        } else {
            self.zero_sector(&path, random.u64(0..bytes.div_ceil(SECTOR_BYTES as u64)));
        }
        Some(path)
    }

    fn corrupt_file(&self, path: &str, how: impl FnOnce(&mut SimFile)) {
        if let Some(file) = self.inner.borrow_mut().tree.file_mut(path) {
            how(file);
        }
    }
}

impl Inner {
    fn power_on(&mut self) {
        self.fail_sync = false;
        self.fail_write = false;
        self.fail_read = false;
        self.fail_segment = false;
        self.fail_directory_op_after = None;
        self.steps_left = None;
    }

    /// Counts a mutating operation, recording a disk image first if enabled. Fails if the power is off.
    fn step(&mut self) -> Result<(), DiskError> {
        if self.power_off_step == Some(self.steps) {
            self.power_off_step = None;
            self.steps_left = Some(0);
        }
        if self.steps_left != Some(0) {
            self.steps += 1;
            if let Some(images) = &mut self.images {
                images.push(image::Image::new(&self.tree));
            }
        }
        match &mut self.steps_left {
            Some(0) => Err(io("the power is off")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Counts a directory entry change or directory sync, and returns an error if it is the one scheduled to fail.
    fn count_directory_op(&mut self, path: &str) -> Result<(), DiskError> {
        match &mut self.fail_directory_op_after {
            Some(0) => {
                self.fail_directory_op_after = None;
                Err(io(format!("{path}: the directory can't be written")))
            }
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn bytes_used(&self) -> u64 {
        let inodes: BTreeSet<_> = self.tree.paths().iter().filter_map(|path| self.tree.find(path)).collect();
        let files = inodes.iter().filter_map(|inode| self.tree.file_of(*inode));
        self.unlinked_bytes + files.map(|file| file.content().len() as u64).sum::<u64>()
    }

    /// Creates a directory and any missing ancestors, and makes each durable by syncing its parent. `durable` tracks
    /// the directories that are already durable, which are skipped.
    fn make_directory(&mut self, path: &str, durable: &mut BTreeSet<String>) -> Result<(), DiskError> {
        let mut done = String::new();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let parent = done.clone();
            done = if done.is_empty() { name.to_owned() } else { format!("{done}/{name}") };
            if self.tree.find(&done).is_none() {
                self.step()?;
                self.count_directory_op(&done)?;
                self.tree.create(&done, true).ok_or_else(|| not_found(&done))?;
            } else if durable.contains(&done) {
                continue;
            }
            self.sync_directory(&parent)?;
            durable.insert(done.clone());
        }
        Ok(())
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.step()?;
        if self.tree.find(path).is_none() {
            self.count_directory_op(path)?;
            self.tree.create(path, false).ok_or_else(|| not_found(path))?;
        }
        self.counters.writes += 1;
        self.counters.bytes_written += bytes.len() as u64;

        let size = self.tree.file(path).ok_or_else(|| not_found(path))?.content().len() as u64;
        let growth = (offset + bytes.len() as u64).saturating_sub(size);
        if growth > 0 && self.bytes_max.is_some_and(|bytes_max| self.bytes_used() + growth > bytes_max) {
            return Err(DiskError::new(DiskErrorKind::Full, format!("{path}: no space left")));
        }

        let failed = std::mem::take(&mut self.fail_write);
        // The kernel accepts only whole pages, so a failed write stops at a sector boundary.
        let sector = SECTOR_BYTES as u64;
        let half = ((offset + bytes.len() as u64 / 2) / sector * sector).saturating_sub(offset);
        let written =
            if failed { &bytes[..usize::try_from(half).map_or(0, |half| half.min(bytes.len()))] } else { bytes };
        let file = self.tree.file_mut(path).ok_or_else(|| not_found(path))?;
        file.write(usize::try_from(offset).expect("simulated files are small"), written);
        if failed { Err(io(format!("{path}: the write failed"))) } else { Ok(()) }
    }

    fn sync(&mut self, path: &str) -> Result<(), DiskError> {
        self.step()?;
        self.counters.syncs += 1;
        let failed = std::mem::take(&mut self.fail_sync);
        let file = self.tree.file_mut(path).ok_or_else(|| not_found(path))?;
        if failed {
            file.fail_sync();
            return Err(io(format!("{path}: the sync failed")));
        }
        if !self.ignores_syncs {
            file.sync();
        }
        Ok(())
    }

    fn sync_directory(&mut self, path: &str) -> Result<(), DiskError> {
        self.step()?;
        self.counters.syncs += 1;
        self.count_directory_op(path)?;
        let inode = self.tree.find(path).ok_or_else(|| not_found(path))?;
        if !self.ignores_syncs {
            self.tree.sync_directory(inode);
        }
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        self.step()?;
        self.count_directory_op(from)?;
        self.tree.rename(from, to).ok_or_else(|| not_found(from))
    }

    fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        self.step()?;
        self.count_directory_op(path)?;
        self.tree.remove(path).ok_or_else(|| not_found(path))
    }

    /// Returns a file's contents for a read operation. Fails if the file doesn't exist, the power is off, or a read
    /// failure was injected.
    fn content(&mut self, path: &str) -> Result<&[u8], DiskError> {
        if self.steps_left == Some(0) {
            return Err(io("the power is off"));
        }
        if std::mem::take(&mut self.fail_read) {
            return Err(io(format!("{path}: the read failed")));
        }
        Ok(self.tree.file(path).ok_or_else(|| not_found(path))?.content())
    }

    fn count_read(&mut self, bytes: usize) {
        self.counters.reads += 1;
        self.counters.bytes_read += bytes as u64;
    }
}

/// The error messages of injected disk faults. The simulated disk never returns them for any other reason.
const FAULTS: [&str; 6] = [
    "the power is off",
    "the write failed",
    "the sync failed",
    "the read failed",
    "the directory can't be written",
    "no space left",
];

/// Checks whether a process's exit reason mentions an injected disk fault.
#[must_use]
pub fn is_injected_fault(reason: &str) -> bool {
    FAULTS.iter().any(|fault| reason.contains(fault))
}

/// Randomly chooses the percentage of unsynced changes that survive a power loss.
fn random_survival_percent(random: &mut fastrand::Rng) -> u8 {
    match random.u8(0..4) {
        0 => 0,
        1 => 100,
        _ => random.u8(1..100),
    }
}

fn io(message: impl Into<String>) -> DiskError {
    DiskError::new(DiskErrorKind::Io, message)
}

fn not_found(path: &str) -> DiskError {
    DiskError::new(DiskErrorKind::NotFound, format!("{path}: no such file"))
}
