//! The caller's side of a request: which node to send it to and when to retry, the merge of scans, watches, and
//! the cut of a backup.
//!
//! kv-client and the server's gateway drive these state machines, and so do the simulator's clients.

pub(crate) mod backup_cut;
pub mod parallel;
pub mod router;
pub mod scan;
pub mod totals;
pub mod watch;
