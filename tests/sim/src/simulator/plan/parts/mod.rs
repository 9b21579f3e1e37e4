//! The plan's parameters grouped by topic, and how each group is generated from the seed.

pub(super) mod backups;
pub(super) mod bootstrap;
pub(super) mod clients;
pub(super) mod cold_reads;
pub(super) mod data;
pub(super) mod deposed_leaders;
pub(super) mod directories;
pub(super) mod diverged_state;
pub(super) mod file_trees;
pub(super) mod leases;
pub(super) mod liveness;
pub(super) mod lost_leaders;
pub(super) mod members;
pub(super) mod operations;
pub(super) mod small_bounds;
pub(super) mod snapshots;
pub(super) mod storage;
pub(super) mod topics;
