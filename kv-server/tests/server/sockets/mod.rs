//! The socket server. Only `program` uses real ports. The other tests use pipes, a store in memory and a paused clock.

mod calls;
mod chains;
mod client;
mod drain;
mod fuzz;
mod limits;
mod memory;
mod program;
mod publishes;
mod rights;
mod rooms;
mod slow_cluster;
mod support;
mod tickets;
mod transcripts;
mod unshared;
mod wire;
