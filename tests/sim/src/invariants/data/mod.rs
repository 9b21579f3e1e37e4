//! Checkers for the guarantees of scans, watches, expiry, transactions, topics and backups.

pub mod atomic;
pub mod backup;
pub mod cross_shard;
pub mod expiry;
pub mod lateness;
pub mod moment;
pub mod scan;
pub mod snapshot;
pub mod topics;
pub mod undo;
pub mod watch;
