//! The node's networking layer, below any API: how it accepts and opens connections, and how it protects itself from
//! clients that open too many connections, send too much or hold too much memory.
//!
//! * [`port`] defines the three ports, [`http2`] the HTTP/2 settings, and [`tls`] the certificates.
//! * [`admission`] tracks the memory and the slots that each connection holds, and decides which requests may proceed.
//! * [`limits`] bounds the number of connections, and the rates of connections and users.
//! * [`replies`] queues results until their clients read them.
//! * [`accept`] takes a connection from the listening socket to its gRPC server. [`dial`] opens connections to other
//!   nodes.

pub(crate) mod accept;
pub(crate) mod admission;
pub(crate) mod dial;
pub(crate) mod http2;
pub(crate) mod limits;
pub(crate) mod port;
pub(crate) mod replies;
pub mod tls;
