//! Opens or creates a data directory's WAL, depending on which other files exist.
//!
//! The WAL is created before the identity file, and the identity file is synced before the node sends its first
//! message. An identity file without a WAL therefore indicates corruption.
//!
//! Invariant: a WAL or checkpoint without an identity file is also treated as corruption, not as a first start. It
//! contains entries that some node acknowledged, but doesn't record which node. An operator who loses that one small
//! file must not lose the rest of the data as a result. The only exception is an empty WAL, which an interrupted first
//! start can leave behind.

use crate::storage::{
    disk::{DiskError, LogDisk},
    log::{Log, LogError, LogSettings, record::Recovered},
};

/// The reason why a node's WAL could not be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenLogError {
    /// Opening or creating the WAL itself failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The data directory contains data, but its identity file is missing.
    #[error(
        "the data directory holds {what} but its file `identity` is missing; if the file was moved away, put the \
         same file back"
    )]
    WithoutIdentity {
        /// A human-readable description of the data that was found.
        what: &'static str,
    },
}

impl From<DiskError> for OpenLogError {
    fn from(error: DiskError) -> Self {
        Self::Log(LogError::Disk(error))
    }
}

/// Opens a data directory's WAL, or creates it on the node's first start.
///
/// # Errors
/// Fails without modifying anything if files are corrupt or missing. Also fails on disk errors.
pub fn open_log<D: LogDisk>(
    mut disk: impl FnMut() -> Result<D, DiskError>,
    settings: LogSettings,
    has_identity: bool,
    has_checkpoints: bool,
) -> Result<(Log<D>, Recovered), OpenLogError> {
    if has_identity {
        return Ok(Log::open(disk()?, settings)?);
    }
    if has_checkpoints {
        return Err(OpenLogError::WithoutIdentity { what: "checkpoints" });
    }

    match Log::create(disk()?, settings.clone()) {
        Err(LogError::Exists) => {}
        made => return Ok((made?, Recovered::default())),
    }

    // An interrupted first start leaves a WAL without an identity file. That is only harmless if the WAL is empty.
    let (log, recovered) = Log::open(disk()?, settings)?;
    if recovered != Recovered::default() {
        return Err(OpenLogError::WithoutIdentity { what: "a log that is in use" });
    }
    Ok((log, recovered))
}
