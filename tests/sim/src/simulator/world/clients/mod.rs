//! The clients of a run: what they ask for, their sessions and maps, and how their calls and answers enter the history.

pub mod client;
pub(crate) mod direct_callers;
pub(crate) mod latencies;
pub(crate) mod maps;
mod operations;
pub mod record;
mod sessions;
mod silence;
pub mod workload;
