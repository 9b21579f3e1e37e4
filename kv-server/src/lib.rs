//! The server around kv-core: threads, sockets and files. All decisions are made in kv-core.
//!
//! [`Server`] is one node of a cluster. The binary runs one (`serve`) or several in one process (`playground`); tests
//! use [`testing::TestCluster`]. Everything that happens to a node goes through one queue (`inbox`) to the core, one
//! turn at a time, and the event loop (`node::event_loop`) carries out what the core returns. Nothing here is global to
//! the process except the logger and [`Server::log_lines_lost`]: metrics, links and the decision to stop belong to a
//! node.
//!
//! Modules, from the bottom up; each imports only from those before it:
//!
//! * `clock`, `caught_panic`, `faults`, `links`, `log_rate_limit`: small tools.
//! * [`disk`]: real files behind kv-core's traits. `convert`: wire messages to core types and back.
//! * `stop`: why and how a node ends. `status`: how it is doing. `metrics`: its registry.
//! * [`tls`] reads and makes certificates. `audit`: the audit log.
//! * `connections`: guards the ports. `memory_budget` divides a node's memory. `config`: the configuration.
//! * `inbox`, `shared`: what the tasks and threads of a node share.
//! * `access`: which caller may do what. `dial`: connections to other nodes.
//! * `orders`: changes of the cluster's members, which the leader of the meta shard carries out.
//! * `ledger`: changes of users, and the record of acts. `rescue`: a new administrator through the data directory.
//! * `peers`: connections between nodes. `node`: the event loop and the threads.
//! * `data`: single calls, scans and watches, for callers without a map.
//! * `services`: gRPC. `http`: health checks, metrics, and keys over HTTP. `server` starts and stops a node.
//! * [`recovery`]: what is left of a cluster that has lost a majority, and how it goes on.

#[cfg(kv_mutants)]
compile_error!("planted bugs are for the simulator only: build the server without --cfg kv_mutants");

mod access;
mod audit;
mod caught_panic;
mod clock;
mod config;
mod connections;
mod convert;
mod data;
mod dial;
pub mod disk;
mod faults;
mod http;
mod inbox;
mod ledger;
mod links;
mod log_rate_limit;
mod memory_budget;
mod metrics;
mod node;
mod orders;
mod peers;
pub mod recovery;
mod rescue;
mod server;
mod services;
mod shared;
mod status;
mod stop;
pub mod testing;
pub mod tls;

pub use audit::{AuditLog, Audited};
pub use config::{Config, Listeners};
pub use faults::Faults;
pub use links::Links;
pub use rescue::new_administrator;
pub use server::{Addresses, Server};
pub use stop::{Ending, Failure, Trouble};
