//! Why a backup or a restore has failed.

/// The result of a call on backups.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed call on backups. Earlier backups stay whole, and the same call may be made again.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The cluster refuses, or does not answer.
    #[error(transparent)]
    Cluster(#[from] kv_client::Error),
    /// The store refuses, is full, does not answer, or another backup is writing to it.
    #[error("{0}")]
    Store(String),
    /// A file of the backup is missing or has changed. Take another backup.
    #[error("{0}")]
    Damaged(String),
    /// Correct the URL, the key, the choice of the backup, or that of the cluster.
    #[error("{0}")]
    Invalid(String),
    /// [`Tracker::interrupt`](super::Tracker::interrupt) was called.
    #[error("interrupted")]
    Interrupted,
}

impl From<kv_core::error::Error> for Error {
    fn from(error: kv_core::error::Error) -> Self {
        Self::Cluster(error.into())
    }
}
