//! A simulated disk that loses, tears and rots data and fills up, as real disks do, and repeats all that for the same
//! seed.
//!
//! Fault model
//! -----------
//! - A sector of 512 bytes is written as a whole or not at all. After a loss of power, any subset of the unsynced
//!   sectors survives, and all synced ones do. The same holds for names: any subset of the changes survives that no
//!   sync of their directory has followed.
//! - A failed sync marks the pages as clean: the cache still shows them, and no later sync writes them.
//! - A failed write leaves some of its first sectors in the cache. A failed read returns nothing. A disk may be full.
//! - A failed change of names (a file created, linked, renamed or removed) did not happen. After a failed sync of a directory
//!   its changes are as unsynced as before.
//! - A disk may lie: a sync returns Ok and makes nothing durable.
//! - Damage on request: a flipped bit, a zeroed sector, a sector with other or older data (a write that went to the
//!   wrong place, or was lost), a lost file.
//! - The power can be lost between any two steps of a call ([`SimDisk::power_off_after`]), and an [`image`] of the disk
//!   can be taken before each of them.
//!
//! *Left out*: half-written sectors (today's disks write 512 bytes as a whole), reads that are wrong once and right the
//! next time, and file systems that lose more than the names and sectors for which no sync has succeeded.
//!
//! A handle is cheap to clone, and all clones of a [`SimDisk`] are the same disk. Randomness is passed in. Nothing here
//! takes time: the counters tell how much work there is to charge for.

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
    checkpoint_files::{COMPRESSED_FORMAT, CheckpointFile, checkpoint_format},
    file::SECTOR_BYTES,
    files::SimFileDisk,
    log::SimLogDisk,
    store::{AMPLE_PLAN, MemoryStore},
};

/// The disk of one node.
#[derive(Clone, Debug)]
pub struct SimDisk {
    inner: Rc<RefCell<Inner>>,
}

/// The work that a disk has done, for which time is charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskCounters {
    /// Number of writes.
    pub writes: u64,
    /// Bytes written.
    pub bytes_written: u64,
    /// Number of syncs of files and directories.
    pub syncs: u64,
    /// Number of reads.
    pub reads: u64,
    /// Bytes read.
    pub bytes_read: u64,
}

#[derive(Debug)]
struct Inner {
    tree: Tree,
    counters: DiskCounters,
    fail_sync: bool,
    fail_write: bool,
    fail_segment: bool,
    /// The number of changes of names and syncs of directories before one of them fails.
    fail_names_after: Option<u64>,
    bytes_max: Option<u64>,
    /// The size of the files that have lost their names, and are still open.
    unlinked_bytes: u64,
    /// The number of changing steps before the power is lost.
    steps_left: Option<u64>,
    fail_read: bool,
    ignores_syncs: bool,
    /// The number of changing steps since the disk was created.
    steps: u64,
    /// The number of the step before which the power is lost, counted from the disk's first one ever.
    power_off_step: Option<u64>,
    /// The disk before each changing step, if images are recorded.
    images: Option<Vec<image::Image>>,
}

impl Default for SimDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl SimDisk {
    /// An empty disk without faults.
    #[must_use]
    pub fn new() -> Self {
        let inner = Inner {
            tree: Tree::new(),
            counters: DiskCounters::default(),
            fail_sync: false,
            fail_write: false,
            fail_segment: false,
            fail_names_after: None,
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

    /// The log's directory on this disk.
    #[must_use]
    pub fn log(&self) -> SimLogDisk {
        SimLogDisk::new(self.clone())
    }

    /// The directory of immutable files on this disk.
    #[must_use]
    pub fn files(&self) -> SimFileDisk {
        SimFileDisk::new(self.clone())
    }

    /// Another disk with the same contents, caches and faults, but without recorded images.
    #[must_use]
    pub fn fork(&self) -> Self {
        let inner = self.inner.borrow();
        let fork = Inner { tree: inner.tree.clone(), images: None, unlinked_bytes: 0, ..*inner };
        Self { inner: Rc::new(RefCell::new(fork)) }
    }

    /// The work since this was last called.
    pub fn take_counters(&self) -> DiskCounters {
        std::mem::take(&mut self.inner.borrow_mut().counters)
    }

    /// Simulates a loss of power: any subset of the unsynced data is lost.
    pub fn crash(&self, random: &mut fastrand::Rng) {
        // Often all or nothing survives, so that long runs of sectors do so too.
        let name_percent = random_survival_percent(random);
        let sector_percent = random_survival_percent(random);
        let mut random_name = random.fork();
        self.crash_keeping(|| random_name.u8(0..100) < name_percent, |_, _| random.u8(0..100) < sector_percent);
    }

    /// Simulates a loss of power in which the two functions decide what survives: `keep_name` for the unsynced changes
    /// of names in their order, and `keep_sector` for the unsynced sectors of files.
    pub fn crash_keeping(&self, keep_name: impl FnMut() -> bool, keep_sector: impl FnMut(&str, u64) -> bool) {
        let mut inner = self.inner.borrow_mut();
        inner.tree.crash(keep_name, keep_sector);
        inner.power_on();
    }

    /// Simulates the end of the process without a loss of power: the caches show the same data as before.
    pub fn kill(&self) {
        self.inner.borrow_mut().power_on();
    }

    /// The sectors that a crash may lose, with the paths of their files.
    #[must_use]
    pub fn unsynced(&self) -> Vec<(String, u64)> {
        self.inner.borrow().tree.unsynced()
    }

    /// Makes the next sync of a file fail.
    pub fn fail_next_sync(&self) {
        self.inner.borrow_mut().fail_sync = true;
    }

    /// Makes the next write fail after half of its sectors.
    pub fn fail_next_write(&self) {
        self.inner.borrow_mut().fail_write = true;
    }

    /// Makes the write that creates the next log segment fail halfway.
    pub fn fail_next_segment(&self) {
        self.inner.borrow_mut().fail_segment = true;
    }

    /// Lets `count` changes of names and syncs of directories succeed, and the next one fail.
    pub fn fail_names_after(&self, count: u64) {
        self.inner.borrow_mut().fail_names_after = Some(count);
    }

    /// Makes the next read of a file fail.
    pub fn fail_next_read(&self) {
        self.inner.borrow_mut().fail_read = true;
    }

    /// Makes syncs return Ok without any effect from now on, or ends that.
    pub fn lie_about_syncs(&self, lies: bool) {
        self.inner.borrow_mut().ignores_syncs = lies;
    }

    /// Sets the most bytes of all files together, beyond which the disk is full.
    pub fn set_bytes_max(&self, bytes_max: Option<u64>) {
        self.inner.borrow_mut().bytes_max = bytes_max;
    }

    /// The size of all files together, in bytes.
    #[must_use]
    pub fn bytes_used(&self) -> u64 {
        self.inner.borrow().bytes_used()
    }

    /// The free bytes, if there is a limit.
    #[must_use]
    pub fn bytes_free(&self) -> Option<u64> {
        let inner = self.inner.borrow();
        inner.bytes_max.map(|bytes_max| bytes_max.saturating_sub(inner.bytes_used()))
    }

    /// Makes every call fail after so many more changing steps (writes, syncs, changes of names), until
    /// [`SimDisk::crash`] or [`SimDisk::kill`].
    pub fn power_off_after(&self, steps: u64) {
        self.inner.borrow_mut().steps_left = Some(steps);
    }

    /// The number of changing steps until the power is lost, if that is planned.
    #[must_use]
    pub fn steps_left(&self) -> Option<u64> {
        self.inner.borrow().steps_left
    }

    /// Whether the power is off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.inner.borrow().steps_left == Some(0)
    }

    /// The paths of all files, sorted: those of the log begin with `log/`, all others with `files/`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        self.inner.borrow().tree.paths()
    }

    /// The bytes of a file, as a process sees them.
    #[must_use]
    pub fn content(&self, path: &str) -> Option<Vec<u8>> {
        self.inner.borrow().tree.file(path).map(|file| file.content().to_vec())
    }

    /// Damages a file: it has these bytes, as if it had always had them.
    pub fn replace(&self, path: &str, bytes: Vec<u8>) {
        self.corrupt_file(path, |file| file.replace(bytes));
    }

    /// Damages a file: flips one bit.
    pub fn flip_bit(&self, path: &str, bit: u64) {
        let offset = usize::try_from(bit / 8).unwrap_or(usize::MAX);
        self.corrupt_file(path, |file| file.flip(offset, 1 << (bit % 8)));
    }

    /// Damages a file: zeroes one sector.
    pub fn zero_sector(&self, path: &str, sector: u64) {
        self.corrupt_file(path, |file| file.misplace(sector, &[0; SECTOR_BYTES]));
    }

    /// Damages a file: one sector holds these bytes, which belong elsewhere or are older.
    pub fn misplace_sector(&self, path: &str, sector: u64, bytes: &[u8]) {
        self.corrupt_file(path, |file| file.misplace(sector, bytes));
    }

    /// Damages the disk: removes a file.
    pub fn lose_file(&self, path: &str) {
        let mut inner = self.inner.borrow_mut();
        let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
        if inner.tree.remove(path).is_some()
            && let Some(parent) = inner.tree.find(parent)
        {
            inner.tree.sync_directory(parent);
        }
    }

    /// Flips a random bit or zeroes a random sector in a file whose path begins with `prefix`. Returns the path of the
    /// file, if there was one to damage.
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
        self.fail_names_after = None;
        self.steps_left = None;
    }

    /// Counts a changing step, and fails if the power is off.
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

    /// Fails if this change of names or sync of a directory is to fail.
    fn fail_names(&mut self, path: &str) -> Result<(), DiskError> {
        match &mut self.fail_names_after {
            Some(0) => {
                self.fail_names_after = None;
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

    /// Creates a directory with its parents, and syncs their names unless they are known to be durable.
    fn make_directory(&mut self, path: &str, durable: &mut BTreeSet<String>) -> Result<(), DiskError> {
        let mut done = String::new();
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let parent = done.clone();
            done = if done.is_empty() { name.to_owned() } else { format!("{done}/{name}") };
            if self.tree.find(&done).is_none() {
                self.step()?;
                self.fail_names(&done)?;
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
            self.fail_names(path)?;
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
        // The kernel accepts whole pages or none, so a failed write ends between two sectors.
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
        self.fail_names(path)?;
        let inode = self.tree.find(path).ok_or_else(|| not_found(path))?;
        if !self.ignores_syncs {
            self.tree.sync_directory(inode);
        }
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        self.step()?;
        self.fail_names(from)?;
        self.tree.rename(from, to).ok_or_else(|| not_found(from))
    }

    fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        self.step()?;
        self.fail_names(path)?;
        self.tree.remove(path).ok_or_else(|| not_found(path))
    }

    /// The bytes of a file, for a read.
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

/// The messages of simulated faults. The disk returns them only when it was made to fail.
const FAULTS: [&str; 6] = [
    "the power is off",
    "the write failed",
    "the sync failed",
    "the read failed",
    "the directory can't be written",
    "no space left",
];

/// Whether the reason that a process gave for its end names a simulated fault of its disk.
#[must_use]
pub fn is_injected_fault(reason: &str) -> bool {
    FAULTS.iter().any(|fault| reason.contains(fault))
}

/// Draws the percentage of changes that survive a crash.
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
