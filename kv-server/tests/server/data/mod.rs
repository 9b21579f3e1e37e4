//! Scans, watches, times to live, counters and transactions, as a gRPC client of another language uses them.

mod calls;
mod files;
mod scans;
mod support;
mod topics;
mod watches;
