//! The simulated clients: their workload, sessions and shard maps, and how their requests and responses are recorded in
//! the history.

pub mod client;
pub(crate) mod direct_callers;
pub(crate) mod latencies;
pub(crate) mod maps;
mod operations;
pub mod record;
mod sessions;
mod silence;
pub mod workload;
