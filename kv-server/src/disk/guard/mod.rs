//! Keeps a running node's files apart from those of others, and repairs what another program does to them.
//!
//! A node could go on for weeks with deleted files, since they stay open. It would fail only at its next start. It must
//! not exit either: a clean-up job may have hit all nodes, and their open files are then the only copies.
//!
//! The thread that owns a file checks it each second, so no check races with the node's own changes.
//!
//! | files | deleted or replaced | shortened |
//! |---|---|---|
//! | [`log`] | written back from the open file | checkpoints make the segment needless |
//! | checkpoints ([`files`]) | written back if open, else as if shortened | the replica is loaded again |
//! | small files ([`files`]) | written back from memory | the same |
//!
//! Invariant: the node removes or replaces only a file that it knows by its inode or its content. It sets any other one
//! aside, and never leaves the data directory that it [holds](DataPath). *Limit*: no system call removes a name on
//! condition, so a file that takes the name in the instant between the check and the removal is lost.
//!
//! Invariant: a [`Probe`] that fails is neither a loss nor the end of one. Before a write, rename or removal, and during
//! a start, its error fails that call, which normally stops the node. In the periodic check it is logged and changes
//! nothing. An exit there would close files that may be the only copies.
//!
//! Invariant: from a discovery until its repair the node is not ready, hands its leaderships over, and acknowledges no
//! write to a caller. It replicates for as long as its log has space, because the repair of a shortened segment needs
//! committed marks. A leader acknowledges only what it has synced itself, so each acknowledged put is in at least one
//! whole log.
//!
//! *Limit*: until it has handed a shard over, the node still takes part in transactions that other nodes coordinate.

mod directories;
mod files;
mod inventory;
mod log;

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use kv_client::text::shown_path;
use kv_core::{
    disk::{DiskError, DiskErrorKind, LogDisk},
    log::LogSettings,
};
use prometheus::{Gauge, IntCounter};

use self::directories::{Directories, Locks};
pub(crate) use self::{files::GuardedFiles, inventory::Inventory, log::GuardedLog};
use super::{
    DataPath, Probe, RealLog,
    copies::{self, Source},
    directory::{DirectoryError, LOCK_PATH, check_links},
    is_absent,
};
use crate::{
    support::{
        locks::lock,
        log_rate_limit::LogRateLimit,
        stop::{Ending, Failure, StopSignal},
    },
    telemetry::metrics::Metrics,
};

/// The time between two checks of a file.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For so long the status tells of a repaired loss. A nightly job has struck again by then.
const REPORTED_FOR: Duration = Duration::from_secs(25 * 3_600);
/// The time between two attempts of a thread that waits for a repair.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The losses in one data directory.
pub(crate) struct FileGuard {
    directories: Directories,
    locks: Mutex<Locks>,
    losses: Mutex<Losses>,
    /// Whether a loss is not repaired yet. Every write reads it.
    has_missing_files: AtomicBool,
    /// Whether the event loop has ended, so that no thread may wait for a repair any more.
    is_stopping: AtomicBool,
    stop: Arc<StopSignal>,
    failures: LogRateLimit,
    lost_total: IntCounter,
    missing: Gauge,
}

#[derive(Default)]
struct Losses {
    /// What happened to each lost file, such as "deleted".
    unrepaired: BTreeMap<PathBuf, &'static str>,
    last: Option<(Instant, String)>,
    /// Present while `--data` does not lead to the data directory.
    move_warning: Option<String>,
}

/// The error of a call whose file another program has deleted or changed.
fn disturbed() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "another program has deleted or changed a file")
}

impl FileGuard {
    /// Guards a directory that this process has locked.
    pub(crate) fn new(root: DataPath, stop: &Arc<StopSignal>, metrics: &Metrics) -> Result<Self, DiskError> {
        let lock_path = root.join(LOCK_PATH);
        let first = lock_path.stat().map_err(|error| lock_path.error("look at", &error))?.id;
        Ok(Self {
            directories: Directories::new(root),
            locks: Mutex::new(Locks { first, successor: None }),
            is_stopping: AtomicBool::new(false),
            losses: Mutex::default(),
            has_missing_files: AtomicBool::new(false),
            stop: Arc::clone(stop),
            failures: LogRateLimit::default(),
            lost_total: metrics.custom_counter(
                "kv_files_lost_total",
                "Data files that another program deleted, replaced or truncated.",
            ),
            missing: metrics.custom_gauge("kv_files_missing", "Lost data files that the node has not repaired yet."),
        })
    }

    /// The data directory, wherever it is now.
    pub(crate) fn root(&self) -> &DataPath {
        &self.directories.root
    }

    /// Whether the node lacks a file that its next start would need.
    pub(crate) fn has_missing_files(&self) -> bool {
        self.has_missing_files.load(Ordering::Relaxed)
    }

    /// Whether the log thread is about to find a shortened segment. It waits for the disk.
    pub(crate) fn has_truncated_segment(&self) -> bool {
        let segments = RealLog::at(self.root().join("log")).segments().unwrap_or_default();
        segments.iter().any(|(_, bytes)| *bytes < LogSettings::default().segment_bytes as u64)
    }

    /// Describes a loss that is not repaired yet.
    pub(crate) fn unrepaired(&self) -> Option<String> {
        lock(&self.losses).unrepaired.first_key_value().map(|(path, fate)| describe(path, fate))
    }

    /// Describes such a loss, or else a move of the directory, or else a recent loss.
    pub(crate) fn last_loss(&self) -> Option<String> {
        let recent = || lock(&self.losses).last.clone().filter(|(at, _)| at.elapsed() < REPORTED_FOR);
        let moved = || lock(&self.losses).move_warning.clone();
        self.unrepaired().or_else(moved).or_else(|| recent().map(|(_, description)| description))
    }

    /// Whether the files get a last check before the node closes them. A kill stands for a crash, which has none.
    pub(crate) fn needs_final_check(&self) -> bool {
        self.stop.ending() != Some(Ending::Kill)
    }

    /// Checks the lock and the place of the data directory.
    pub(crate) fn check_directory(&self) {
        if let Err(error) = self.keep_locked() {
            self.log_failure(self.root(), &error);
        }

        let place = match self.directories.moved_to() {
            Ok(place) => place,
            Err(error) => return self.log_failure(self.root(), &error),
        };
        let warning = place.map(|place| {
            format!(
                "the data directory was moved: the node keeps running in {place}, and {} no longer leads there; \
                 correct --data or undo the move before the next start, which would not find this data",
                shown_path(self.root().display_path())
            )
        });
        let before = std::mem::replace(&mut lock(&self.losses).move_warning, warning.clone());
        if let Some(warning) = warning.filter(|warning| Some(warning) != before.as_ref()) {
            self.lost_total.inc();
            tracing::warn!("{warning}");
        }
    }

    /// Ends all waits for repairs.
    pub(crate) fn stop_waiting(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Tells what the next start will miss, after the last checks.
    pub(crate) fn report_end(&self) {
        if let Some(warning) = lock(&self.losses).move_warning.take() {
            tracing::warn!("{warning}");
        }
        self.fail_if_unrepaired();
    }

    /// Unlocks the directory. Nothing may be checked afterwards.
    pub(crate) fn close(&self) {
        lock(&self.locks).successor = None;
    }

    /// A supervisor must not take the end of a node that lacks a file for a clean stop.
    fn fail_if_unrepaired(&self) {
        let Some(loss) = self.unrepaired() else { return };
        self.stop.fail_with(match check_links(&self.root().display_path()) {
            Ok(()) => Failure::damaged(format!("{loss}, and the node was stopped before it could repair the loss")),
            Err(dangling) => dangling.into(),
        });
    }

    /// Records the result of a probe of a needed file: either a loss, or the end of one.
    fn record(&self, path: &DataPath, probe: Probe) {
        let fate = match probe {
            Probe::Own => return self.clear_loss(path),
            Probe::Changed => "truncated or overwritten",
            Probe::Absent => "deleted",
            Probe::Foreign => "replaced",
        };

        let mut losses = lock(&self.losses);
        if losses.unrepaired.insert(path.relative().to_owned(), fate).is_some() {
            return;
        }
        self.has_missing_files.store(true, Ordering::Relaxed);
        self.lost_total.inc();
        self.missing.inc();

        let description = describe(path.relative(), fate);
        tracing::error!(
            loss = description,
            directory = %shown_path(self.root().display_path()),
            "another program has destroyed a data file; keep this node running while it repairs that, and exclude the \
             directory from clean-up jobs and log rotation"
        );
        losses.last = Some((Instant::now(), description));
    }

    /// Notes that a file has a new name, so that its loss is not reported twice.
    fn record_rename(&self, from: &DataPath, to: &DataPath) {
        let mut losses = lock(&self.losses);
        if let Some(fate) = losses.unrepaired.remove(from.relative()) {
            losses.unrepaired.insert(to.relative().to_owned(), fate);
        }
    }

    /// Notes that a file is whole, or no longer needed.
    fn clear_loss(&self, path: &DataPath) {
        let mut losses = lock(&self.losses);
        if losses.unrepaired.remove(path.relative()).is_none() {
            return;
        }
        self.missing.dec();
        if losses.unrepaired.is_empty() {
            self.has_missing_files.store(false, Ordering::Relaxed);
            tracing::warn!("no more lost data files are waiting to be restored");
        }
    }

    /// Puts a synced copy of `source` at `path`, if the disk then still has `spare_bytes`. After a failure the loss stays,
    /// and the next check tries again.
    fn write_back(&self, path: &DataPath, source: Source<'_>, bytes: u64, spare_bytes: u64) -> io::Result<File> {
        self.make_directory(&path.parent())?;
        copies::check_free_space(&path.parent(), bytes + spare_bytes)?;
        let leftover = path.with_extension(copies::TEMP_EXTENSION);
        if !leftover.is_directory()? {
            self.directories.clear(&leftover)?;
        }

        let rename = |copy: &DataPath, _: &File| self.free_name(path).and_then(|()| copy.rename(path));
        copies::write_copy(path, source, bytes, rename).inspect(|_| self.clear_loss(path))
    }

    /// Logs an error of the periodic check or of a repair. The next check tries again.
    fn log_failure(&self, path: &DataPath, error: &io::Error) {
        let Some(unsaid) = self.failures.check() else { return };
        let path = shown_path(path.display_path());
        if self.has_missing_files() {
            tracing::error!(
                %path, %error, unsaid,
                "a lost data file can't be restored; fix the cause, and do not stop this node"
            );
        } else {
            tracing::warn!(%path, %error, unsaid, "a data file can't be checked; check the disk and the permissions");
        }
    }

    /// Locks the data directory again if the file `lock` is lost.
    fn keep_locked(&self) -> io::Result<()> {
        let path = self.root().join(LOCK_PATH);
        let mut locks = lock(&self.locks);
        let probe = locks.probe(&path)?;
        self.record(&path, probe);
        if probe == Probe::Own {
            return Ok(());
        }

        let successor = self.directories.relock().map_err(|error| {
            let reason = io::Error::new(io::ErrorKind::ResourceBusy, error.to_string());
            // The directory now belongs to that process, whose files must stay as they are.
            if matches!(error, DirectoryError::InUse(_)) {
                self.stop.fail_with(error.into());
            }
            reason
        })?;
        locks.successor = Some(successor);
        self.clear_loss(&path);
        Ok(())
    }

    /// Makes sure that a directory exists, and that the node may change the names in it.
    fn make_directory(&self, path: &DataPath) -> io::Result<()> {
        self.keep_locked()?;
        self.directories.ensure_exists(path)
    }

    /// Frees a name for a new file of the node.
    fn free_name(&self, path: &DataPath) -> io::Result<()> {
        self.make_directory(&path.parent())?;
        self.directories.clear(path)
    }

    /// Sets a foreign file aside whose name the node does not need now.
    fn set_aside(&self, path: &DataPath) {
        if let Err(error) = self.free_name(path)
            && let Some(unsaid) = self.failures.check()
        {
            let path = shown_path(path.display_path());
            tracing::error!(
                path,
                %error,
                unsaid,
                "a file that this node did not write can't be moved aside; move it away"
            );
        }
    }

    /// Whether an error comes from another program's change of the directory, and so says nothing about the disk.
    fn is_disturbance(&self, error: &io::Error) -> bool {
        use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty, IsADirectory, PermissionDenied, ResourceBusy};
        is_absent(error)
            || matches!(error.kind(), AlreadyExists | DirectoryNotEmpty | IsADirectory | ResourceBusy)
            || (error.kind() == PermissionDenied && self.has_missing_files())
    }

    /// Converts a system error. After a disturbance the core is to try again later, as it does on a full disk.
    fn error(&self, what: &str, path: &DataPath, error: &io::Error) -> DiskError {
        let mut converted = path.error(what, error);
        if self.is_disturbance(error) {
            converted.kind = DiskErrorKind::Full;
        }
        converted
    }

    /// Waits a moment, for a thread that can't go on before a repair. False if the node is ending.
    fn wait_before_retry(&self) -> bool {
        if self.is_stopping.load(Ordering::Relaxed) {
            // The loss tells the operator more than that thread's error would.
            self.fail_if_unrepaired();
            return false;
        }
        thread::sleep(RETRY_DELAY);
        true
    }
}

fn describe(path: &Path, fate: &str) -> String {
    format!("the data file {} was {fate}", shown_path(path))
}
