//! What scans, watches, expiry and transactions promise.

pub mod atomic;
pub mod expiry;
pub mod scan;
pub mod spread;
pub mod watch;
