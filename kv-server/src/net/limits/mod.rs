//! Bounds what connections and users may take from the node.
//!
//! * [`connection_state`] counts the calls and bytes of one connection. [`memory`] adds them up for a port, and closes the
//!   largest consumer above the limit.
//! * [`permit_queue`] makes a connection's bursts of streaming calls wait.
//! * [`eviction`] closes connections when a port is full.
//! * [`rate_limit`] slows down a connection that sends frames or bytes in vain, and [`user_limits`] a user who exceeds its rates.

pub(crate) mod connection_state;
pub(crate) mod eviction;
pub(crate) mod memory;
pub(crate) mod permit_queue;
pub(crate) mod rate_limit;
pub(crate) mod user_limits;
