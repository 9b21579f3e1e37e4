//! The simulated machines and what connects them: processes, event loop turns, disk threads, clocks and the network.

pub mod clock;
pub mod cold_store;
mod disk_threads;
pub mod disturbances;
mod lifecycle;
pub mod machine;
pub mod member;
pub mod network;
pub(crate) mod requests;
pub(crate) mod tape;
mod turns;
