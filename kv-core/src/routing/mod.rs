//! Client-side request logic: choosing a node and retrying, merging scans, following watches, and coordinating backup
//! cuts.
//!
//! These state machines are driven by kv-client, the server's gateway and the simulator's clients.

pub(crate) mod backup_cut;
pub mod parallel;
pub mod router;
pub mod scan;
pub mod totals;
pub mod watch;
