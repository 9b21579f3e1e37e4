//! Accepts and serves connections. Each connection passes through these layers in order:
//!
//! * [`listener`] accepts it, subject to the port's limits.
//! * [`socket`] performs the TLS handshake.
//! * [`connection`] reads and writes it, applying rate limits and accounting for large headers on the HTTP port.
//!   [`upload`] detects large messages that are arriving slowly.
//! * [`serve`] runs an HTTP/2 server on it, with small writes batched by [`write_coalescing`]. A peer may use kv's
//!   framed protocol instead.
//! * [`call_accounting`] tracks the memory used by its calls, and [`call_errors`] adds error details to those that
//!   fail.

pub(crate) mod call_accounting;
pub(crate) mod call_errors;
pub(crate) mod connection;
pub(crate) mod listener;
pub(crate) mod serve;
pub(crate) mod socket;
mod upload;
mod write_coalescing;
