//! The server around kv-core: threads, sockets and files. All decisions are made in kv-core.
//!
//! [`Server`] is one node of a cluster. The binary runs a [`Host`] with one or more (`serve`), or a cluster (`playground`); tests
//! use [`testing::TestCluster`]. Everything that happens to a node goes through one queue (`shared::inbox`) to the core, one
//! turn at a time, and the event loop (`node::event_loop`) carries out what the core returns. Nothing here is global to
//! the process except the logger and [`Server::log_lines_lost`]: metrics, links and the decision to stop belong to a
//! node.
//!
//! Each folder imports only those before it:
//!
//! * `support`: the clock, the decision to stop, injected faults.
//! * `convert`: wire messages to core types and back.
//! * `telemetry`: status, metrics, audit log.
//! * [`disk`]: real files behind kv-core's traits.
//! * `net`: connections, their limits, and [`tls`].
//! * `config`: settings, and the memory budget that follows from them.
//! * `shared`: the state that the tasks and threads of a node share, and the inbox.
//! * `access`: which caller may do what.
//! * `admin`: changes of members and users, and [`recovery`].
//! * `peers`: the messages between nodes.
//! * `api`: gRPC and HTTP.
//! * `node`: the event loop, the threads, and [`Server`].
//! * `sockets`: the socket server, which is a client of the nodes.
//! * [`testing`]: a cluster in one process.

mod access;
mod admin;
mod api;
mod config;
mod convert;
pub mod disk;
mod net;
mod node;
mod peers;
mod shared;
#[doc(hidden)] // For the program `kv-server`, and its tests.
pub mod sockets;
mod support;
mod telemetry;
pub mod testing;

pub use admin::{recovery, socket::new_administrator};
pub use config::{Config, Listeners};
pub use net::tls;
pub use node::{
    host::Host,
    server::{Addresses, Server},
};
pub use support::{
    faults::Faults,
    partitions::Links,
    stop::{Ending, Failure, Trouble},
};
pub use telemetry::audit::{AuditLog, Audited};
