//! The node's networking layer, below any API: how it accepts and opens connections, and how it protects itself from
//! clients that open too many connections, send too much or hold too much memory.
//!
//! * [`port`] defines the three ports, [`http2`] the HTTP/2 settings, and [`tls`] the certificates.
//! * [`limits`] tracks what each connection holds and sends, and closes or throttles those that use too much.
//! * [`replies`] queues results until their clients read them.
//! * [`accept`] takes a connection from the listening socket to its gRPC server. [`dial`] opens connections to other
//!   nodes.

pub(crate) mod accept;
pub(crate) mod dial;
pub(crate) mod http2;
pub(crate) mod limits;
pub(crate) mod port;
pub(crate) mod replies;
pub mod tls;
