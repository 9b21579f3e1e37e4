//! Faults of the state of a replica: it diverges, is repaired, or its files are cut off on their way from a peer.

mod cut_streams;
pub(crate) mod diverged_state;
pub(crate) mod refetched_files;
pub(crate) mod repaired_state;
