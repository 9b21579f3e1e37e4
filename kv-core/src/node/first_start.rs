//! How the log of a data directory is opened, which depends on what else is in the directory.
//!
//! The log is made before the identity, and the identity is synced before the node sends its first message. So an
//! identity without a log is damage.
//!
//! Invariant: a log or a checkpoint without an identity is damage too, not a first start. It has entries that some node
//! acknowledged, and does not say which node. An operator who has lost that one small file must not lose the rest of
//! the data for it. Only an empty log may stand alone: an interrupted first start leaves one.

use crate::storage::{
    disk::{DiskError, LogDisk},
    log::{Log, LogError, LogSettings, record::Recovered},
};

/// Why a log is not opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenLogError {
    /// The log itself is the reason.
    #[error(transparent)]
    Log(#[from] LogError),
    /// There is no identity, but something that needs one: `what`, for people.
    #[error(
        "the data directory holds {what} but its file `identity` is missing; if the file was moved away, put that very \
         file back"
    )]
    WithoutIdentity {
        /// The files that are there.
        what: &'static str,
    },
}

impl From<DiskError> for OpenLogError {
    fn from(error: DiskError) -> Self {
        Self::Log(LogError::Disk(error))
    }
}

/// Opens the log of a directory, or makes it if this is its first start.
///
/// # Errors
/// If something is damaged or missing, nothing having been changed; or if the disk fails.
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

    // A first start that was interrupted leaves a log without an identity. That is harmless only if the log is empty.
    let (log, recovered) = Log::open(disk()?, settings)?;
    if recovered != Recovered::default() {
        return Err(OpenLogError::WithoutIdentity { what: "a log that is in use" });
    }
    Ok((log, recovered))
}
