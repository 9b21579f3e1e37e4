//! Protects the node's ports from clients that connect, send or hold too much.
//!
//! A connection passes these parts in turn:
//!
//! * [`listener`] accepts it, within the limits of its [`port`]; [`eviction`] closes others if the port is full.
//! * [`socket`] does the handshake of TLS.
//! * [`connection`] reads and writes it, and [`rate_limit`] slows down reading if it sends frames or bytes in vain.
//! * [`serve`] runs an HTTP/2 server for it, with the settings in [`http2`]. A peer may speak frames instead.
//! * [`call_accounting`] counts the memory of its calls, and [`call_errors`] completes the errors of those that fail.
//! * [`response_stream`] queues the results of a batch stream, and [`mailbox`] the answers for a watch.
//! * [`connection_state`] is shared by all of these, and [`memory`] adds up what all connections of a port hold, and
//!   closes the largest consumer above the limit.

pub(crate) mod call_accounting;
pub(crate) mod call_backlog;
pub(crate) mod call_errors;
pub(crate) mod connection;
pub(crate) mod connection_state;
pub(crate) mod eviction;
pub(crate) mod http2;
pub(crate) mod listener;
pub(crate) mod mailbox;
pub(crate) mod memory;
pub(crate) mod meter;
pub(crate) mod port;
pub(crate) mod rate_limit;
pub(crate) mod response_stream;
pub(crate) mod serve;
pub(crate) mod socket;
pub(crate) mod ticket;
