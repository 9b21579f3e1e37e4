//! A shard's role in cross-shard transactions: its locks, and the two-phase commit steps that modify them.

pub mod groups;
pub mod locks;
pub(crate) mod two_phase;
