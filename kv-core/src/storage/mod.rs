//! The storage traits, and the structures that the core stores through them: the WAL, the key index over checkpoint
//! files, and the user table.

pub mod disk;
#[cfg(feature = "files")]
pub mod file_tree;
#[cfg(feature = "files")]
pub mod log;
mod lookup;
mod span;
mod store;
pub(crate) mod users_file;
