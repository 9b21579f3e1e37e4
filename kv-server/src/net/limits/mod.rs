//! Limits the resources that connections and users may consume on the node.
//!
//! * [`connection_state`] tracks the calls and memory of one connection. [`memory`] sums them per port, and closes the
//!   largest consumer when the limit is exceeded.
//! * [`permit_queue`] queues a connection's bursts of streaming calls.
//! * [`eviction`] closes connections when a port is full.
//! * [`rate_limit`] throttles a connection that sends useless frames or bytes, and [`user_limits`] throttles a user who
//!   exceeds their rate limits.

pub(crate) mod connection_state;
pub(crate) mod eviction;
pub(crate) mod memory;
pub(crate) mod permit_queue;
pub(crate) mod rate_limit;
pub(crate) mod user_limits;
