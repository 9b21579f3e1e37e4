//! The caller's side of a request: which node to send it to and when to retry, the merge of scans, and watches.
//!
//! kv-client and the server's gateway drive these state machines, and so do the simulator's clients.

pub mod router;
pub mod scan;
pub mod watch;
