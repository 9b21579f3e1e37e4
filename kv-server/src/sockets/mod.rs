//! The socket server: keys, watches and topics for browsers, as JSON-RPC over WebSockets. It is a client of the cluster,
//! stores nothing, and runs on one thread.
//!
//! * `limits` and `protocol` have the bounds and the messages.
//! * `hub` has the state that all sockets share, and `session` serves one socket.
//! * `http` reads a request, and `upgrade` makes a WebSocket of it.
//! * `service` takes a connection through TLS and the upgrade to its session.
//! * `listener` accepts connections, and `probes` answers health checks and scrapes.
//! * `replacement` notices a new cluster at the old addresses.
//! * `server` puts these together.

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
