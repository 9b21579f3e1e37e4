//! The errors of the log, by what the caller must do.

use crate::{
    model::level::Level,
    storage::disk::{DiskError, SegmentNumber},
};

/// A failed call to the log. After any error of [`append`](super::Log::append) the process must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The log is damaged. The node must not start, and nothing on the disk may be changed.
    #[error("the log is damaged: segment {}, offset {offset}: {what}. Nothing was changed", .segment.0)]
    Corrupt {
        /// The damaged segment.
        segment: SegmentNumber,
        /// The offset of the damage, in bytes.
        offset: u64,
        /// The kind of damage.
        what: String,
    },
    /// The disk failed. Its content is unknown until the log is opened again.
    #[error("the log's disk failed: {0}")]
    Disk(DiskError),
    /// The log was written by another version of this program, which must be used instead.
    #[error(
        "segment {} of the log has format version {version}; this program reads versions up to {}. Use the program \
         that wrote it",
        .segment.0,
        Level::NEWEST
    )]
    Format {
        /// The segment.
        segment: SegmentNumber,
        /// The version in its header.
        version: u16,
    },
    /// The live entries exceed [`entry_bytes_max`](super::LogSettings::entry_bytes_max). Nothing was changed.
    #[error("the log's entries need {} MiB of memory", .bytes.div_ceil(1024 * 1024))]
    TooLarge {
        /// The memory that they would take.
        bytes: usize,
    },
    /// There is already a log. It must be opened instead.
    #[error("a log is there already")]
    Exists,
    /// The batch contradicts the log or is too large, which is a bug of the caller. Nothing of it was written.
    #[error("the log rejected a batch, which is a bug in kv: {0}")]
    Refused(String),
}

impl LogError {
    pub(crate) fn corrupt(segment: SegmentNumber, offset: usize, what: impl Into<String>) -> Self {
        Self::Corrupt { segment, offset: offset as u64, what: what.into() }
    }
}

impl From<DiskError> for LogError {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}
