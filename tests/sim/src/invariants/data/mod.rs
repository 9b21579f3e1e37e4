//! Judges the promises of scans, watches, expiry, transactions and backups.

pub mod atomic;
pub mod backup;
pub mod expiry;
pub mod scan;
pub mod spread;
pub mod watch;
