//! The socket server, which exposes keys, watches and topics to browsers as JSON-RPC over WebSockets. It is a stateless
//! client of the cluster and runs on a single thread.
//!
//! * `limits` defines the configurable limits, and `protocol` defines the messages.
//! * `hub` holds the state shared by all sockets, and `session` serves one socket.
//! * `http` reads an HTTP request, and `upgrade` turns it into a WebSocket.
//! * `service` takes a connection through TLS and the upgrade, and starts its session.
//! * `listener` accepts connections, and `probes` serves health checks and metrics.
//! * `replacement` detects a different cluster at the configured addresses.
//! * `server` ties these together.

#[cfg(test)]
mod autobahn;
mod http;
mod hub;
mod limits;
mod listener;
mod probes;
mod protocol;
mod replacement;
mod server;
mod service;
mod session;
mod upgrade;

pub use self::{
    hub::Statistics,
    limits::Limits,
    server::{Settings, SocketServer},
    service::Service,
};
