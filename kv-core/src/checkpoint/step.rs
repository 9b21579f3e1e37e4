//! One bounded step of the checkpoint thread: how much it may do, what it reports, and how it fails.

use super::job::CheckpointEvent;
use crate::storage::disk::{DiskError, DiskErrorKind, StoreError};

/// Most records that one step handles.
pub const SLICE_RECORDS_MAX: usize = 256;

/// Bytes of records after which a step ends; one record can be larger.
pub const SLICE_BYTES_MAX: usize = 1024 * 1024;

/// The result of one step.
#[derive(Debug, Default)]
pub struct StepReport {
    /// Events for the node, in this order.
    pub events: Vec<CheckpointEvent>,
    /// Whether nothing is left to do until the next job.
    pub idle: bool,
    /// Number of records read or written.
    pub records: usize,
    /// Number of bytes read or written.
    pub bytes: usize,
}

/// The work done in one step, and its bound.
#[derive(Debug)]
pub(crate) struct Slice {
    records_max: usize,
    pub(crate) records: usize,
    pub(crate) bytes: usize,
}

impl Default for Slice {
    fn default() -> Self {
        Self::of(SLICE_RECORDS_MAX)
    }
}

impl Slice {
    /// An empty slice of at most so many records.
    pub(crate) fn of(records_max: usize) -> Self {
        Self { records_max, records: 0, bytes: 0 }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.records >= self.records_max || self.bytes >= SLICE_BYTES_MAX
    }

    /// Number of further records that fit into the slice.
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

/// Whether a task is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    More,
    Done,
}

/// The error for a file that can't be read or is damaged, with the place, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CorruptFile(pub(crate) String);

/// The reason why a task can't go on.
#[derive(Debug)]
pub(crate) enum TaskError {
    /// The disk failed.
    Disk(DiskError),
    /// The key index failed.
    Store(StoreError),
    /// Files are damaged or inconsistent.
    Files(CorruptFile),
}

impl TaskError {
    /// The description, for people. A failure of the disk is returned as an error, which stops the process.
    pub(crate) fn reason(self) -> Result<String, DiskError> {
        match self {
            Self::Disk(error) => Err(error),
            Self::Store(error) => Ok(error.to_string()),
            Self::Files(CorruptFile(reason)) => Ok(reason),
        }
    }

    /// The same for a task that nothing depends on yet. A full disk only ends that task.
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
    fn from(damaged: CorruptFile) -> Self {
        Self::Files(damaged)
    }
}
