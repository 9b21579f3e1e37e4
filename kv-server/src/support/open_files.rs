//! The limit on the number of files and sockets that this process may have open.

use rustix::process::{Resource, getrlimit};

/// Returns the process's soft limit on open file descriptors, which is the limit that the system enforces.
pub(crate) fn open_files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
