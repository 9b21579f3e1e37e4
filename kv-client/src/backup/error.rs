//! Errors from backup and restore operations.

/// The result type of backup and restore operations.
pub type Result<T> = std::result::Result<T, Error>;

/// An error from a backup or restore operation. Existing backups remain intact, and the operation can be retried.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster rejected a request or didn't respond.
    #[error(transparent)]
    Cluster(#[from] crate::model::error::Error),
    /// The backup store rejected a request, is full, didn't respond, or is locked by another backup.
    #[error("{0}")]
    Store(String),
    /// One of the backup's files is missing or corrupt. Use a different backup.
    #[error("{0}")]
    Damaged(String),
    /// The backup store's URL, the encryption key, the selected backup or the target cluster is wrong and must be
    /// corrected.
    #[error("{0}")]
    Invalid(String),
    /// The operation was cancelled by [`Tracker::interrupt`](super::Tracker::interrupt).
    #[error("interrupted")]
    Interrupted,
}

impl From<kv_core::error::Error> for Error {
    fn from(error: kv_core::error::Error) -> Self {
        Self::Cluster(error.into())
    }
}
