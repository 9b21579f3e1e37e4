//! The I/O layer around kv-core: threads, sockets and files. All decisions are made in kv-core.
//!
//! A [`Server`] is one node of a cluster. The binary runs either a [`Host`] with one or more nodes (`serve`) or a whole
//! cluster (`playground`), and tests use [`testing::TestCluster`]. Every input to a node passes through one queue
//! (`shared::inbox`) to the core, one turn at a time, and the event loop (`node::event_loop`) executes the outputs that
//! the core returns. The only process-wide state is the logger, [`Server::log_lines_lost`], the queue of deleted files
//! whose disk blocks are freed in the background (`RECLAIMER` in `disk::removal`), and the lock that serializes writes
//! to the audit log file. Metrics, links and the stop signal all belong to an individual node.
//!
//! Each module only imports those listed before it:
//!
//! * `support`: the clock, the stop signal and fault injection.
//! * `convert`: conversion between wire messages and core types.
//! * `telemetry`: status, metrics and the audit log.
//! * [`disk`]: real files that implement kv-core's disk traits.
//! * `net`: connections, their limits, and [`tls`].
//! * `config`: settings, and the memory budget derived from them.
//! * `shared`: the inbox, and other state shared by a node's tasks and threads.
//! * `access`: authorization of callers.
//! * `admin`: membership and user changes, and [`recovery`].
//! * `peers`: messaging between nodes.
//! * `api`: the gRPC and HTTP APIs.
//! * `node`: the event loop, the threads, and [`Server`].
//! * `sockets`: the socket server, which is a client of the nodes.
//! * [`testing`]: an in-process cluster.

mod access;
mod admin;
mod api;
mod config;
mod convert;
#[doc(hidden)] // Only for the `kv-server` binary and the tests.
pub mod disk;
mod net;
mod node;
mod peers;
mod shared;
#[doc(hidden)] // Only for the `kv-server` binary and its tests.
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
