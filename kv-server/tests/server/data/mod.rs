//! Tests scans, watches, TTLs, counters and transactions through raw gRPC, as a client in another language would use
//! them.

mod calls;
mod compression;
mod files;
mod range_requirements;
mod rejected_writes;
mod scans;
mod sessions;
mod snapshots;
mod support;
mod topics;
mod watches;
