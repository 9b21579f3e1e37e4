//! Scans, watches, times to live, counters and transactions, as a gRPC client of another language uses them.
#![allow(clippy::unwrap_used, reason = "a test ends where it can't go on")]

mod calls;
mod files;
mod loops;
mod scans;
mod support;
mod watches;
