//! Protects a running node's files from other programs: keeps them separate from foreign files, and restores them if
//! they are deleted or replaced.
//!
//! Because its files stay open, a node could run for weeks after they were deleted and only fail at its next start. It
//! must not exit either: a cleanup job may have hit all nodes, in which case their open files are the only remaining
//! copies.
//!
//! Each file is checked once per second by the thread that owns it, so checks never race with the node's own changes.
//!
//! | files | if deleted or replaced | if truncated |
//! |---|---|---|
//! | WAL ([`log`]) | restored from the open file | new checkpoints make the segment obsolete |
//! | checkpoints ([`files`]) | restored if open, otherwise handled as truncated | the replica is reloaded |
//! | small files ([`files`]) | restored from memory | restored from memory |
//!
//! Invariant: the node only removes or replaces a file that it recognizes by its inode or contents. It sets any other
//! file aside, and never operates outside the data directory that it [holds open](DataPath). *Limitation*: there is no
//! conditional unlink system call, so a file that appears at the path between the check and the removal is lost.
//!
//! Invariant: a failed [`Probe`] neither records a loss nor clears one. Before a write, rename or removal, and during
//! startup, the probe's error fails the operation, which normally stops the node. In the periodic check, the error is
//! only logged, because exiting would close files that may be the only copies.
//!
//! Invariant: from the detection of a loss until its repair, the node reports not ready, transfers its leaderships
//! away, and acknowledges no writes to clients. It keeps replicating for as long as its WAL has space, because
//! repairing a truncated segment requires committed checkpoint marks. A leader only acknowledges writes that it has
//! synced itself, so every acknowledged put is in at least one intact WAL.
//!
//! *Limitation*: until it has transferred a shard's leadership, the node still participates in transactions that other
//! nodes coordinate.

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
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use kv_common::text::shown_path;
use kv_core::{
    disk::{DiskError, DiskErrorKind, LogDisk},
    log::LogSettings,
    types::{ClusterId, NodeId},
};
use prometheus::{Gauge, IntCounter};

use self::directories::{Directories, Locks};
pub(crate) use self::{files::GuardedFiles, inventory::Inventory, log::GuardedLog};
use super::{
    DataPath, Probe, RealLog,
    copies::{self, Source},
    directory::{DirectoryError, LOCK_PATH, PARTS, check_links},
    is_absent, markers,
};
use crate::{
    support::{
        locks::lock,
        log_rate_limit::LogRateLimit,
        stop::{Ending, Failure, StopSignal},
    },
    telemetry::metrics::Metrics,
};

/// Interval between the file guard's periodic checks.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the node's status keeps reporting a lost data file after the loss, even once it is repaired. This is over a
/// day, so that if a nightly cleanup job is deleting the files, the report never disappears between its runs.
const REPORTED_FOR: Duration = Duration::from_hours(25);
/// Delay between retries for a thread that is waiting for a lost file to be restored.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Guards one data directory against other programs, and tracks which of its files are lost.
pub(crate) struct FileGuard {
    directories: Directories,
    locks: Mutex<Locks>,
    /// The name of the node's [marker](markers), once the node is a member of a cluster.
    marker: OnceLock<String>,
    losses: Mutex<Losses>,
    /// Whether any data file that another program deleted, replaced or truncated is still unrepaired. Every write
    /// checks this flag.
    has_missing_files: AtomicBool,
    /// Whether the event loop has exited. From then on, no thread may wait for a lost data file to be restored.
    is_stopping: AtomicBool,
    stop: Arc<StopSignal>,
    failures: LogRateLimit,
    lost_total: IntCounter,
    missing: Gauge,
}

#[derive(Default)]
struct Losses {
    /// The lost files that were not restored yet, each with what happened to it, such as "deleted".
    unrepaired: BTreeMap<PathBuf, &'static str>,
    last: Option<(Instant, String)>,
    /// The warning to report while the `--data` path no longer leads to the data directory.
    move_warning: Option<String>,
}

/// Returns the error for an operation whose file was deleted or modified by another program.
fn interference_error() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "another program has deleted or changed a file")
}

impl FileGuard {
    /// Starts protecting a data directory's files against deletion or replacement by other programs. This process must
    /// already have locked the directory.
    pub(crate) fn new(root: DataPath, stop: &Arc<StopSignal>, metrics: &Metrics) -> Result<Self, DiskError> {
        let lock_path = root.join(LOCK_PATH);
        let first = lock_path.stat().map_err(|error| lock_path.error("look at", &error))?.id;
        Ok(Self {
            directories: Directories::new(root),
            locks: Mutex::new(Locks { first, successor: None }),
            is_stopping: AtomicBool::new(false),
            marker: OnceLock::new(),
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

    /// Returns a path that refers to the data directory even if the directory was moved.
    pub(crate) fn root(&self) -> &DataPath {
        &self.directories.root
    }

    /// [Marks](markers) `log` and `checkpoints` as this node's. Call this once the node has accepted their contents.
    pub(crate) fn claim(&self, cluster: ClusterId, node: NodeId) {
        self.marker.get_or_init(|| markers::name(cluster, node));
        PARTS.iter().for_each(|part| self.mark(&self.root().join(part)));
    }

    /// Returns whether a file that the node needs at its next start is currently lost.
    pub(crate) fn has_missing_files(&self) -> bool {
        self.has_missing_files.load(Ordering::Relaxed)
    }

    fn has_missing_files_in(&self, directory: &DataPath) -> bool {
        lock(&self.losses).unrepaired.keys().any(|path| path.starts_with(directory.relative()))
    }

    /// Checks whether any WAL segment on disk is truncated, even if the WAL thread has not noticed that yet. Performs
    /// blocking I/O.
    pub(crate) fn has_truncated_segment(&self) -> bool {
        let segments = RealLog::at(self.root().join("log")).segments().unwrap_or_default();
        segments.iter().any(|(_, bytes)| *bytes < LogSettings::default().segment_bytes as u64)
    }

    /// Returns a description of a lost file that has not been restored yet, if there is one.
    pub(crate) fn unrepaired(&self) -> Option<String> {
        lock(&self.losses).unrepaired.first_key_value().map(|(path, loss_kind)| describe(path, loss_kind))
    }

    /// Describes the most important case of another program tampering with the node's files, if any. In order of
    /// priority, this is a lost file that is not repaired yet, a moved data directory, or a recently lost file that was
    /// repaired.
    pub(crate) fn last_loss(&self) -> Option<String> {
        let recent = || lock(&self.losses).last.clone().filter(|(at, _)| at.elapsed() < REPORTED_FOR);
        let moved = || lock(&self.losses).move_warning.clone();
        self.unrepaired().or_else(moved).or_else(|| recent().map(|(_, description)| description))
    }

    /// Returns whether the node should check for deleted or replaced files one last time before it shuts down. This is
    /// false if the node was killed, since a kill simulates a crash.
    pub(crate) fn needs_final_check(&self) -> bool {
        self.stop.ending() != Some(Ending::Kill)
    }

    /// Checks that the data directory is still locked, and warns if it was moved.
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

    /// Makes all threads stop waiting for lost files to be restored, because the node is stopping.
    pub(crate) fn stop_waiting(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Reports problems that will affect the node's next start: logs a warning if the data directory was moved, and
    /// fails the node if a lost file is still unrepaired. Called at shutdown, after the files were checked for the last
    /// time.
    pub(crate) fn report_at_shutdown(&self) {
        if let Some(warning) = lock(&self.losses).move_warning.take() {
            tracing::warn!("{warning}");
        }
        self.fail_if_unrepaired();
    }

    /// Releases the replacement `lock` file, if the node created one because the original was deleted or replaced. The
    /// data directory must not be checked again afterwards.
    pub(crate) fn close(&self) {
        lock(&self.locks).successor = None;
    }

    /// Makes the node exit with a failure if a file is still missing, so that a supervisor doesn't mistake the exit for
    /// a clean shutdown.
    fn fail_if_unrepaired(&self) {
        let Some(loss) = self.unrepaired() else { return };
        self.stop.fail_with(match check_links(&self.root().display_path()) {
            Ok(()) => Failure::damaged(format!("{loss}, and the node was stopped before it could repair the loss")),
            Err(dangling) => dangling.into(),
        });
    }

    /// Records the result of checking one of the files that the node needs in order to restart. The file is flagged as
    /// lost if it was deleted, replaced or modified, and the flag is cleared if it is intact.
    fn record(&self, path: &DataPath, probe: Probe) {
        let loss_kind = match probe {
            Probe::Own => return self.clear_loss(path),
            Probe::Changed => "truncated or overwritten",
            Probe::Absent => "deleted",
            Probe::Foreign => "replaced",
        };

        let mut losses = lock(&self.losses);
        if losses.unrepaired.insert(path.relative().to_owned(), loss_kind).is_some() {
            return;
        }
        self.has_missing_files.store(true, Ordering::Relaxed);
        self.lost_total.inc();
        self.missing.inc();

        let description = describe(path.relative(), loss_kind);
        tracing::error!(
            loss = description,
            directory = %shown_path(self.root().display_path()),
            "another program has destroyed a data file; keep this node running while it repairs that, and exclude the \
             directory from clean-up jobs and log rotation"
        );
        losses.last = Some((Instant::now(), description));
    }

    /// Moves a recorded loss to the file's new path after a rename, so that it is not reported twice.
    fn record_rename(&self, from: &DataPath, to: &DataPath) {
        let mut losses = lock(&self.losses);
        if let Some(loss_kind) = losses.unrepaired.remove(from.relative()) {
            losses.unrepaired.insert(to.relative().to_owned(), loss_kind);
        }
    }

    /// Clears the recorded loss of a file that was restored or is no longer needed.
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

    /// Restores a lost file at `path` by writing and fsyncing a copy of `source`. Fails if that would leave less than
    /// `spare_bytes` of free disk space. On failure the file stays marked as lost, and the next periodic check retries.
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

    /// Makes the node's marker the only one in `directory`, which must hold no foreign data. The node can start without
    /// a marker, so the file is not synced, and a failure such as a full disk is only logged.
    fn mark(&self, directory: &DataPath) {
        let Some(own) = self.marker.get() else { return };
        let marked = self.make_directory(directory).and_then(|()| {
            let (found, foreign): (Vec<_>, Vec<_>) = markers::list(directory)?.into_iter().partition(|it| it == own);
            foreign.iter().try_for_each(|name| self.directories.clear(&directory.join(name)))?;
            if found.is_empty() { directory.join(own).create_new().map(drop) } else { Ok(()) }
        });
        marked.unwrap_or_else(|error| self.log_failure(directory, &error));
    }

    /// Logs an error from the periodic check or from a repair, subject to a rate limit. The next check retries.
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

    /// Locks the data directory again if its `lock` file was deleted or replaced.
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
            // The directory now belongs to another process, whose files must not be touched.
            if matches!(error, DirectoryError::InUse(_)) {
                self.stop.fail_with(error.into());
            }
            reason
        })?;
        locks.successor = Some(successor);
        self.clear_loss(&path);
        Ok(())
    }

    /// Ensures that a directory exists and that the node may modify its entries.
    fn make_directory(&self, path: &DataPath) -> io::Result<()> {
        self.keep_locked()?;
        self.directories.ensure_exists(path)
    }

    /// Prepares `path` for a new file. Creates the parent directory, and moves anything already at `path` to the
    /// `set-aside` directory.
    fn free_name(&self, path: &DataPath) -> io::Result<()> {
        self.make_directory(&path.parent())?;
        self.directories.clear(path)
    }

    /// Moves a file that the node did not write to the `set-aside` directory. A failure is only logged, so use this
    /// only if the node doesn't currently need the path.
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

    /// Checks whether an error was caused by another program modifying the directory, and so does not indicate a disk
    /// failure.
    fn is_interference(&self, error: &io::Error) -> bool {
        use io::ErrorKind::{AlreadyExists, DirectoryNotEmpty, IsADirectory, PermissionDenied, ResourceBusy};
        is_absent(error)
            || matches!(error.kind(), AlreadyExists | DirectoryNotEmpty | IsADirectory | ResourceBusy)
            || (error.kind() == PermissionDenied && self.has_missing_files())
    }

    /// Converts an I/O error into a `DiskError`.
    ///
    /// If the error occurred because another program changed the data directory, it is reported as a full disk. That
    /// makes kv-core retry the operation later instead of stopping the node.
    fn error(&self, what: &str, path: &DataPath, error: &io::Error) -> DiskError {
        let mut converted = path.error(what, error);
        if self.is_interference(error) {
            converted.kind = DiskErrorKind::Full;
        }
        converted
    }

    /// Sleeps for one retry interval while the calling thread waits for a lost file to be restored, and returns `true`.
    /// Returns `false` immediately if the node is stopping.
    fn wait_before_retry(&self) -> bool {
        if self.is_stopping.load(Ordering::Relaxed) {
            // Report the loss, which is more useful to the operator than the calling thread's error.
            self.fail_if_unrepaired();
            return false;
        }
        thread::sleep(RETRY_DELAY);
        true
    }
}

fn describe(path: &Path, loss_kind: &str) -> String {
    format!("the data file {} was {loss_kind}", shown_path(path))
}
