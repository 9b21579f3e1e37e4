//! Tests of the WebSocket server. Only `program` uses real ports. The other tests use in-memory pipes, an in-memory
//! store and a paused clock.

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
