//! The threads that write the WAL and the checkpoints on behalf of the event loop.

pub(crate) mod checkpoint_jobs;
pub(crate) mod checkpoint_thread;
pub(crate) mod log_thread;
mod throttle;
