//! Limits the number of connections, and the rates at which connections and users may send.
//!
//! * [`eviction`] closes connections when a port is full.
//! * [`quota`] keeps one user from locking the others out of a node-wide limit.
//! * [`rate_limit`] throttles a connection that sends useless frames or bytes, and [`user_limits`] throttles a user who
//!   exceeds their rate limits.

pub(crate) mod eviction;
pub(crate) mod quota;
pub(crate) mod rate_limit;
pub(crate) mod user_limits;
