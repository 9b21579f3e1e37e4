//! The threads beside the event loop that write the log and the checkpoints.

pub(crate) mod checkpoint_jobs;
pub(crate) mod checkpoint_thread;
pub(crate) mod log_thread;
mod throttle;
