//! The disk as traits, and what the core keeps on it: the log, the key index over checkpoint files, the table of users.

pub mod disk;
#[cfg(feature = "files")]
pub mod file_tree;
#[cfg(feature = "files")]
pub mod log;
mod lookup;
mod span;
mod store;
pub(crate) mod users_file;
