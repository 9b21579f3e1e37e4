//! The client of kv, a replicated and sharded key-value store. It sends each operation to the node that leads the key's
//! shard, and retries until it has an answer or the deadline has passed.
//!
//! ```no_run
//! # async fn example() -> kv_client::Result<()> {
//! use kv_client::Client;
//!
//! let client = Client::connect("kv://127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103").await?;
//! client.put("hello", "world").await?;
//! if let Some(entry) = client.get("hello").await? {
//!     println!("{:?} at revision {}", entry.value, entry.revision);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Beyond get and put
//! | for | see |
//! |---|---|
//! | ranges of keys, in order | [`Client::scan`] |
//! | keys that expire | [`Put::ttl`], [`Client::renew`], [`Client::ttl`] |
//! | counters | [`Client::increment`] |
//! | several keys at one moment | [`Client::transact`], [`Client::transaction`] |
//! | changes as they happen | [`Client::watch`] |
//! | locks and elections | [`Client::lock`], [`Client::election`] |
//! | bounded reads from the client's memory | [`ClientBuilder::near_cache`] |
//!
//! # Guarantees
//! * **A write happens at most once**, however often it is sent. Each write carries a number in a session with its
//!   shard, by which the shard recognizes a repetition.
//! * **Every error says whether the operation may have taken effect** ([`Error::outcome`]). `NotApplied` is certain.
//! * **Every call ends** within its deadline, 5 s by default, retries included. The failure of a node is only latency,
//!   as long as a majority of each shard's replicas remains. A scan has a deadline for each page, a watch one for its
//!   start, and a lock waits as long as its caller allows.
//! * **Concurrent operations share messages.** There is one connection to each node, opened when it is first needed.
//!   Watches share connections of their own.
//!
//! # Limits
//! * Connections are encrypted only with [`Tls`]. Without it, use them only within a trusted network.
//! * Sessions end with the process. After a restart, an application can't find out the outcome of a write from before.
//!
//! # Features
//! * `cli`, on by default: the command line `kv`. It enables `load`.
//! * `load`: the module `load`, a load generator.
//!
//! An application that embeds the client needs neither: set `default-features = false`.
//!
//! # Testing an application
//! [`testing::MemoryKv`] gives a [`Client`] on a store in memory. A test can make chosen operations fail.

mod addresses;
pub mod admin;
mod builder;
mod call;
mod client;
mod cluster;
mod convert;
mod credential;
mod dialer;
mod discovery;
mod error;
mod expiry;
pub mod forward;
mod keys;
mod link;
mod lock;
mod near;
mod operation;
mod requests;
mod rounds;
mod routing;
mod scan;
mod sessions;
mod status;
mod tls;
mod topology;
mod transaction;
mod types;
mod update;
mod watch;

#[cfg(feature = "cli")]
#[doc(hidden)] // For the programs of this repository.
pub mod console;
#[cfg(feature = "load")]
pub mod load;
pub mod testing;
#[doc(hidden)] // For the programs of this repository.
pub mod text;
#[doc(hidden)] // For the server.
pub mod transport;

pub use builder::{CONNECT_TIMEOUT_DEFAULT, ClientBuilder, DEADLINE_DEFAULT, ENDPOINTS_MAX};
pub use client::Client;
pub use credential::{Secret, TOKEN_VARIABLE};
pub use error::{Error, ErrorKind, Outcome, Result};
pub use expiry::{GetTtl, Increment, Renew};
pub use keys::Keys;
pub use kv_core::types::{ClusterId, Epoch, KEY_BYTES_MAX, LogIndex, MapVersion, Term, VALUE_BYTES_MAX};
pub use lock::{Election, LOCK_TTL_DEFAULT, Leaders, Lock, LockGuard};
pub use near::NearCacheStatistics;
pub use requests::{Call, Change, Delete, Deleting, GET_MANY_AT_ONCE, Get, GetMany, Put, Putting, WaitDurable};
pub use scan::{Entries, Scan};
pub use status::{
    ClusterDetail, ClusterStatus, Followed, NodeDetail, NodeReport, NodeStatus, ProcessUsage, ReplicaReport,
    ReplicaStatus, Role, ShardStatus,
};
pub use tls::Tls;
pub use transaction::{Committed, Interactive, Transact, Transaction, Txn};
pub use types::{
    Consistency, Durability, Entry, Fate, KeyEntry, NodeId, Previous, Read, Receipt, Revision, ShardId, Token,
};
pub use update::{Next, Update};
pub use watch::{Event, Watch, WatchToken, Watching};
