//! WAL errors, classified by how the caller must react.

use crate::{
    model::level::Level,
    storage::disk::{DiskError, SegmentNumber},
};

/// An error returned by a WAL operation. After any error from [`append`](super::Log::append), the process must exit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The WAL is corrupt. The node must not start, and nothing on disk may be modified.
    #[error("the log is damaged: segment {}, offset {offset}: {what}. Nothing was changed", .segment.0)]
    Corrupt {
        /// The WAL segment that is corrupt.
        segment: SegmentNumber,
        /// The byte offset of the corruption within the segment.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// A disk operation failed. The WAL's contents are unknown until it is reopened.
    #[error("the log's disk failed: {0}")]
    Disk(DiskError),
    /// The WAL has an unsupported format version. It must be opened with the version of the binary that wrote it.
    #[error(
        "segment {} of the log has format version {version}; this program reads versions up to {}. Use the program \
         that wrote it",
        .segment.0,
        Level::NEWEST
    )]
    Format {
        /// The segment that contains the unsupported block.
        segment: SegmentNumber,
        /// The format version in the block's header.
        version: u16,
    },
    /// Loading the WAL's live entries would need more memory than
    /// [`entry_bytes_max`](super::LogSettings::entry_bytes_max) allows. Nothing was modified.
    #[error("the log's entries need {} MiB of memory", .bytes.div_ceil(1024 * 1024))]
    TooLarge {
        /// The estimated memory that the live entries would need, in bytes.
        bytes: usize,
    },
    /// A WAL cannot be created because one already exists. It must be opened instead.
    #[error("a log is there already")]
    Exists,
    /// The WAL rejected a batch because it contradicts earlier records or is too large, which is a bug in the caller.
    /// No part of the batch was written.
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
