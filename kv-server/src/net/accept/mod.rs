//! Accepts connections and serves them. A connection passes these parts in turn:
//!
//! * [`listener`] accepts it, within the limits of its port.
//! * [`socket`] does the handshake of TLS.
//! * [`connection`] reads and writes it, at the allowed rate. [`upload`] notices long messages that arrive slowly.
//!   [`read_buffer`] counts long headers at the HTTP port.
//! * [`serve`] runs an HTTP/2 server for it, whose short writes are [`write_coalescing`]. A peer may speak frames instead.
//! * [`call_accounting`] counts the memory of its calls, and [`call_errors`] completes the errors of those that fail.

pub(crate) mod call_accounting;
pub(crate) mod call_errors;
pub(crate) mod connection;
pub(crate) mod listener;
mod read_buffer;
pub(crate) mod serve;
pub(crate) mod socket;
mod upload;
mod write_coalescing;
