//! Disk faults: calls that fail or stall, lost directory entries, full disks and corrupt files.

pub mod corruption;
pub(crate) mod directories;
pub mod disk_calls;
pub(crate) mod disk_full_in_compaction;
