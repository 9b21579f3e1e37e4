//! A shard's part in transactions over shards: its locks, and the steps of two-phase commit that change them.

pub mod locks;
pub(crate) mod two_phase;
