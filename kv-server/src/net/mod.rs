//! The node's connections, below the level of any API: how it accepts and opens them, and how it protects itself from clients
//! that connect, send or hold too much.
//!
//! * [`port`] names the three ports, [`http2`] has the settings of HTTP/2, and [`tls`] the certificates.
//! * [`limits`] counts what each connection holds and sends, and closes or slows those that take too much.
//! * [`replies`] keeps results until their clients read them.
//! * [`accept`] takes a connection from the listening socket to its gRPC server. [`dial`] opens one to another node.

pub(crate) mod accept;
pub(crate) mod dial;
pub(crate) mod http2;
pub(crate) mod limits;
pub(crate) mod port;
pub(crate) mod replies;
pub mod tls;
