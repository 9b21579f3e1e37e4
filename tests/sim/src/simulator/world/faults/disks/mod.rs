//! Faults of disks: calls that fail or stall, names that are lost, a disk that is full, and damaged files.

pub mod corruption;
pub(crate) mod directories;
pub mod disk_calls;
pub(crate) mod disk_full_in_compaction;
