//! The limit of files and sockets that this process may have open.

use rustix::process::{Resource, getrlimit};

/// The soft limit, which is the one that the system enforces.
pub(crate) fn open_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
