//! The threads beside the event loop: those that wait for the disk, and those that serve the connections of clients.

pub(crate) mod checkpoint_jobs;
pub(crate) mod checkpoint_thread;
pub(crate) mod log_thread;
mod pauses;
