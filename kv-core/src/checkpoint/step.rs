//! A single bounded step of work on the checkpoint thread: its budget, its report and its errors.

use super::job::CheckpointEvent;
use crate::storage::disk::{DiskError, DiskErrorKind, StoreError};

/// Maximum number of records that the checkpoint worker processes in one step.
pub const STEP_RECORDS_MAX: usize = 256;

/// Number of record bytes after which the checkpoint worker ends a step. This is a soft limit, since a single record
/// can be larger.
pub const STEP_BYTES_MAX: usize = 1024 * 1024;

/// The result of one step of the checkpoint worker.
#[derive(Debug, Default)]
pub struct StepReport {
    /// The events to deliver to the node, in order.
    pub events: Vec<CheckpointEvent>,
    /// Whether the checkpoint worker has no work left until the next job is submitted.
    pub idle: bool,
    /// Number of records read or written in this step.
    pub records: usize,
    /// Number of bytes read or written in this step.
    pub bytes: usize,
}

/// The work budget of one step. Counts the records and bytes processed so far against their limits.
#[derive(Debug)]
pub(crate) struct StepBudget {
    records_max: usize,
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

impl Default for StepBudget {
    fn default() -> Self {
        Self::of(STEP_RECORDS_MAX)
    }
}

impl StepBudget {
    /// Creates an unused work budget for at most `records_max` records.
    pub(crate) fn of(records_max: usize) -> Self {
        Self { records_max, records: 0, bytes: 0 }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.records >= self.records_max || self.bytes >= STEP_BYTES_MAX
    }

    /// Returns how many more records the budget allows.
    pub(crate) fn records_left(&self) -> usize {
        self.records_max.saturating_sub(self.records)
    }

    pub(crate) fn count(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.records += 1;
        self.bytes += key.len() + value.map_or(0, <[u8]>::len);
    }

    pub(crate) fn report(&self, step: &mut StepReport) {
        step.records += self.records;
        step.bytes += self.bytes;
    }
}

/// Whether a task has finished or needs more steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    More,
    Done,
}

/// An error for an unreadable or corrupt checkpoint file. The message is human-readable, and says where reading failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CorruptFile(pub(crate) String);

/// An error that aborts a task on the checkpoint thread.
#[derive(Debug)]
pub(crate) enum TaskError {
    /// A disk operation failed.
    Disk(DiskError),
    /// An operation on the key index failed.
    Store(StoreError),
    /// The checkpoint files are corrupt or inconsistent.
    Files(CorruptFile),
}

impl TaskError {
    /// Converts the error to a human-readable message. Disk errors are fatal to the process, so they are returned as
    /// `Err` instead.
    pub(crate) fn reason(self) -> Result<String, DiskError> {
        match self {
            Self::Disk(error) => Err(error),
            Self::Store(error) => Ok(error.to_string()),
            Self::Files(CorruptFile(reason)) => Ok(reason),
        }
    }

    /// Like [`Self::reason`], but a full disk also yields a message instead of a fatal error. Used for tasks that can
    /// safely fail, because nothing depends on their output yet.
    pub(crate) fn reason_even_if_full(self) -> Result<String, DiskError> {
        match self {
            Self::Disk(error) if error.kind == DiskErrorKind::Full => Ok(error.message),
            failure => failure.reason(),
        }
    }
}

impl From<DiskError> for TaskError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

impl From<StoreError> for TaskError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<CorruptFile> for TaskError {
    fn from(corrupt_file: CorruptFile) -> Self {
        Self::Files(corrupt_file)
    }
}
