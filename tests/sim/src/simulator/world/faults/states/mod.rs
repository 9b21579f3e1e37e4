//! Faults in a replica's state: divergence and its repair, and interrupted transfers of checkpoint files from a peer.

mod aborted_snapshot_transfers;
pub(crate) mod diverged_state;
pub(crate) mod refetched_files;
pub(crate) mod repaired_state;
