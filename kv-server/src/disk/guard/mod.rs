//! Notices when another program deletes, replaces or shortens a file that the node needs, and repairs that.
//!
//! A node could go on for weeks with deleted files, since they stay open. It would fail only at its next start. It must
//! not exit either: a clean-up job may have hit all nodes, and their open files are then the only copies.
//!
//! The thread that owns a file checks it each second, so no check races with the node's own changes.
//!
//! | files | deleted or replaced | shortened |
//! |---|---|---|
//! | [`log`] | written back from the open file | checkpoints make the segment needless |
//! | [`checkpoints`] | written back if the key index has it open, else as if shortened | the replica is loaded again |
//! | [`small_files`] | written back from memory | the same |
//!
//! Invariant: from a discovery until its repair the node is not ready, hands its leaderships over, and acknowledges no
//! write to a caller. It still replicates, because the repair of a shortened segment needs committed marks. A leader
//! acknowledges only what it has synced itself, so each acknowledged put is in at least one whole log.
//!
//! *Limit*: until it has handed a shard over, the node still takes part in transactions that other nodes coordinate.

mod checkpoints;
mod log;
mod small_files;

use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata, OpenOptions},
    io,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use kv_client::text::shown_path;
use kv_core::{disk::LogDisk, log::LogSettings};
use prometheus::{Gauge, IntCounter};

pub(crate) use self::{checkpoints::GuardedFiles, log::GuardedLog, small_files::SmallCopies};
use super::{
    RealLog,
    directory::{self, DirectoryError},
    open, sync_directory,
};
use crate::{
    support::{
        locks::lock,
        log_rate_limit::LogRateLimit,
        stop::{Ending, Stop},
    },
    telemetry::metrics::Metrics,
};

/// The time between two checks of a file.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For so long the status tells of a repaired loss. A nightly job has struck again by then.
const REPORTED_FOR: Duration = Duration::from_secs(25 * 3_600);
/// The copy of a checkpoint leaves room for two segments. Without a next segment the node would have to exit.
const LOG_ROOM_BYTES: u64 = 32 << 20;
/// Bytes that are copied at a time.
const PIECE_BYTES: usize = 1 << 20;

/// The losses in one data directory.
pub(crate) struct FileGuard {
    root: PathBuf,
    /// The file systems that the directory was on at the start.
    devices: Vec<u64>,
    lock: Mutex<Locks>,
    losses: Mutex<Losses>,
    /// Whether a loss is not repaired yet. Every write reads it.
    lacks_files: AtomicBool,
    stop: Arc<Stop>,
    failures: LogRateLimit,
    lost_total: IntCounter,
    missing: Gauge,
}

/// The lock files that this process holds.
struct Locks {
    /// That of the start. It comes back if an operator undoes a move of the directory.
    first: Option<Stamp>,
    /// The newest one that has taken its place.
    successor: Option<(Stamp, File)>,
}

impl Locks {
    fn loss(&self, path: &Path) -> Option<Loss> {
        let loss = |stamp: Stamp| stamp.loss(path).filter(|loss| *loss != Loss::Changed);
        let of_first = loss(self.first?)?;
        self.successor.as_ref().map_or(Some(of_first), |(stamp, _)| loss(*stamp))
    }
}

#[derive(Default)]
struct Losses {
    unrepaired: BTreeMap<PathBuf, Loss>,
    last: Option<(Instant, String)>,
}

/// The way in which a file was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Deleted,
    Replaced,
    Changed,
}

/// Tells a file from another one with its name, without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    modified: Option<SystemTime>,
}

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
        Self { inode: metadata.ino(), bytes: metadata.len(), modified: metadata.modified().ok() }
    }

    fn at(path: &Path) -> io::Result<Self> {
        fs::metadata(path).map(|metadata| Self::of(&metadata))
    }

    /// Checks the file that had this stamp. A failing disk is left to the next read or write.
    fn loss(self, path: &Path) -> Option<Loss> {
        match Self::at(path) {
            Ok(now) if now.inode != self.inode => Some(Loss::Replaced),
            Ok(now) => (now.bytes != self.bytes).then_some(Loss::Changed),
            Err(error) => {
                matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory).then_some(Loss::Deleted)
            }
        }
    }
}

/// The content of a file that is written back.
#[derive(Clone, Copy)]
enum Source<'a> {
    Open(&'a File),
    Memory(&'a [u8]),
    Zeros,
}

impl FileGuard {
    /// Guards a directory that this process has locked.
    pub(crate) fn new(root: &Path, stop: &Arc<Stop>, metrics: &Metrics) -> Self {
        let parts = ["", "log", "checkpoints"].iter().filter_map(|part| fs::metadata(root.join(part)).ok());
        Self {
            root: root.to_owned(),
            devices: parts.map(|part| part.dev()).collect(),
            lock: Mutex::new(Locks { first: Stamp::at(&root.join("lock")).ok(), successor: None }),
            losses: Mutex::default(),
            lacks_files: AtomicBool::new(false),
            stop: Arc::clone(stop),
            failures: LogRateLimit::default(),
            lost_total: metrics
                .own_counter("kv_files_lost_total", "Data files that another program deleted, replaced or shortened."),
            missing: metrics.own_gauge("kv_files_missing", "Lost data files that the node has not repaired yet."),
        }
    }

    /// Whether the node lacks a file that its next start would need.
    pub(crate) fn lacks_files(&self) -> bool {
        self.lacks_files.load(Ordering::Relaxed)
    }

    /// Whether the log thread is about to find a shortened segment. It waits for the disk.
    pub(crate) fn has_short_segment(&self) -> bool {
        let segments = RealLog::at(self.root.join("log")).segments().unwrap_or_default();
        segments.iter().any(|(_, bytes)| *bytes < LogSettings::default().segment_bytes as u64)
    }

    /// Describes a loss that is not repaired yet.
    pub(crate) fn unrepaired(&self) -> Option<String> {
        lock(&self.losses).unrepaired.first_key_value().map(|(path, loss)| self.describe(path, *loss))
    }

    /// Describes such a loss, or else a recent one.
    pub(crate) fn last_loss(&self) -> Option<String> {
        let recent = || lock(&self.losses).last.clone().filter(|(at, _)| at.elapsed() < REPORTED_FOR);
        self.unrepaired().or_else(|| recent().map(|(_, description)| description))
    }

    /// Whether the files get a last check before the node closes them. A kill stands for a crash, which has none.
    pub(crate) fn checks_at_the_end(&self) -> bool {
        self.stop.ending() != Some(Ending::Kill)
    }

    /// Unlocks the directory. Nothing may be checked afterwards.
    pub(crate) fn close(&self) {
        drop(lock(&self.lock).successor.take());
    }

    fn describe(&self, path: &Path, loss: Loss) -> String {
        let fate = match loss {
            Loss::Deleted => "deleted",
            Loss::Replaced => "replaced",
            Loss::Changed => "shortened or overwritten",
        };
        format!("the data file {} was {fate}", shown_path(path.strip_prefix(&self.root).unwrap_or(path)))
    }

    /// Notes a loss, unless it is known.
    fn found(&self, path: &Path, loss: Loss) {
        let mut losses = lock(&self.losses);
        if losses.unrepaired.insert(path.to_owned(), loss).is_some() {
            return;
        }
        self.lacks_files.store(true, Ordering::Relaxed);
        self.lost_total.inc();
        self.missing.inc();

        let description = self.describe(path, loss);
        tracing::error!(
            loss = description,
            directory = %shown_path(&self.root),
            "another program has destroyed a data file; keep this node running while it repairs that, and exclude the \
             directory from clean-up jobs and log rotation"
        );
        losses.last = Some((Instant::now(), description));
    }

    /// Notes that a file is whole, or no longer needed.
    fn settled(&self, path: &Path) {
        let mut losses = lock(&self.losses);
        if losses.unrepaired.remove(path).is_none() {
            return;
        }
        self.missing.dec();
        if losses.unrepaired.is_empty() {
            self.lacks_files.store(false, Ordering::Relaxed);
            tracing::warn!("no data file is waiting to be written back any more");
        }
    }

    /// Puts a synced copy of `source` at `path`. After a failure the loss stays, and the next check tries again.
    fn write_back(&self, path: &Path, source: Source<'_>, bytes: u64) -> Option<(File, Stamp)> {
        let parent = path.parent()?;
        let written = self.restore_directory(parent).and_then(|()| {
            let is_checkpoint = path.starts_with(self.root.join("checkpoints"));
            check_room(parent, bytes + if is_checkpoint { LOG_ROOM_BYTES } else { 0 })?;
            let file = replace(path, source, bytes)?;
            sync_directory(parent).map_err(io::Error::other)?;
            let stamp = Stamp::of(&file.metadata()?);
            Ok((file, stamp))
        });
        written.inspect(|_| self.settled(path)).inspect_err(|error| self.log_failure(path, error)).ok()
    }

    fn log_failure(&self, path: &Path, error: &io::Error) {
        if let Some(unsaid) = self.failures.check() {
            tracing::error!(
                path = %shown_path(path), %error, unsaid,
                "a lost data file can't be written back; remove the cause, and do not stop this node"
            );
        }
    }

    /// Makes sure that a directory exists, and that the data directory is still locked.
    fn restore_directory(&self, path: &Path) -> io::Result<()> {
        let mut held = lock(&self.lock);
        let lock_path = self.root.join("lock");
        if let Some(loss) = held.loss(&lock_path) {
            self.found(&lock_path, loss);
            self.make(&self.root)?;
            let file = directory::lock(&self.root).map_err(|error| {
                let reason = io::Error::other(error.to_string());
                // The directory now belongs to that process, whose files must stay as they are.
                if matches!(error, DirectoryError::InUse(_)) {
                    self.stop.failed(error.into());
                }
                reason
            })?;
            held.successor = Some((Stamp::of(&file.metadata()?), file));
        }
        self.settled(&lock_path);
        self.make(path)
    }

    /// Makes a directory, but not on the disk that shows through where a volume was unmounted.
    fn make(&self, path: &Path) -> io::Result<()> {
        let existing = std::path::absolute(path)?.ancestors().find_map(|ancestor| fs::metadata(ancestor).ok());
        if existing.is_none_or(|existing| !self.devices.contains(&existing.dev())) {
            return Err(io::Error::other("another file system is there now; mount the node's volume again"));
        }
        if path.is_dir() { Ok(()) } else { directory::make(path).map_err(io::Error::other) }
    }
}

/// A hopeless attempt would fill the disk each second, and could stop the log.
fn check_room(directory: &Path, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes {
        return Err(io::Error::new(io::ErrorKind::StorageFull, format!("it needs {bytes} free bytes on the disk")));
    }
    Ok(())
}

/// Writes a file under another name, syncs it, and renames it.
fn replace(path: &Path, source: Source<'_>, bytes: u64) -> io::Result<File> {
    let unfinished = path.with_extension("back.new");
    let file = open(OpenOptions::new().read(true).write(true).create(true).truncate(true), &unfinished)?;
    let written = copy(source, &file, bytes).and_then(|()| file.sync_all());
    let renamed = written.and_then(|()| fs::rename(&unfinished, path));
    if renamed.is_err() {
        let _first_error_matters = fs::remove_file(&unfinished);
    }
    renamed.map(|()| file)
}

fn copy(source: Source<'_>, target: &File, bytes: u64) -> io::Result<()> {
    if let Source::Memory(content) = source {
        return target.write_all_at(content, 0);
    }
    let mut buffer = vec![0; PIECE_BYTES];
    for offset in (0..bytes).step_by(PIECE_BYTES) {
        let piece = &mut buffer[..(bytes - offset).min(PIECE_BYTES as u64) as usize];
        if let Source::Open(file) = source {
            file.read_exact_at(piece, offset)?;
        }
        target.write_all_at(piece, offset)?;
    }
    Ok(())
}
