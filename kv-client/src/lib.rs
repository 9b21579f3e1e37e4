//! The client for kv, a replicated and sharded key-value store. It sends each operation to the leader of the key's
//! shard, and retries until it gets a response or the deadline expires.
//!
//! ```no_run
//! # async fn example() -> kv_client::Result<()> {
//! use kv_client::Client;
//!
//! let client = Client::connect("kv://127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103").await?;
//! client.put("hello", "world").await?;
//! if let Some(entry) = client.get("hello").await? {
//!     println!("{} at revision {}", entry.text()?, entry.revision);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Everyday calls
//! Start with [`Client`]. Each call returns a builder: set its options, then await it.
//!
//! | call | builder | result |
//! |---|---|---|
//! | [`Client::get`] | [`Get`] | the key's [`Entry`], with its value and [`Revision`], or `None` |
//! | [`Client::put`] | [`Put`] | a [`Receipt`] |
//! | [`Client::delete`] | [`Delete`] | a [`Receipt`] |
//!
//! [`Client::update`] is a read-modify-write that retries on conflicts. [`Consistency`] sets how stale a read may be,
//! and [`Durability`] sets when a write is acknowledged. A failed call returns an [`Error`]. To configure timeouts or
//! TLS, use [`ClientBuilder`].
//!
//! # Beyond get and put
//! | feature | see |
//! |---|---|
//! | keys built from user input and integers | [`KeyPath`] |
//! | a client for the keys of one tenant | [`Client::prefixed`] |
//! | ordered range scans | [`Client::scan`] |
//! | parallel operations on a range | [`Client::count`], [`Client::map_reduce`], [`Client::partitions`], [`Client::delete_prefix`] |
//! | point-in-time reads of a range | [`Client::snapshot`] |
//! | expiring keys | [`Put::ttl`], [`Client::renew`], [`Client::ttl`] |
//! | counters, stock and quotas | [`Client::increment`], [`Transaction::increment_within`] |
//! | multi-key transactions | [`Client::transact`], [`Client::transaction`] |
//! | change notifications | [`Client::watch`] |
//! | messages and queues | [`topics`] |
//! | a local copy of a prefix | [`Client::watched_map`] |
//! | values of any size | [`Client::blobs`] |
//! | locks and elections | [`Client::lock`], [`Client::election`] |
//! | service discovery | [`Client::register`] |
//! | bounded-staleness reads from a client-side cache | [`ClientBuilder::near_cache`] |
//! | health checks | [`Client::ready`] |
//! | cluster status, membership and users | [`admin`] |
//!
//! # Guarantees
//! * **A write is applied at most once**, however often it is retried. Each write carries a sequence number within the
//!   client's session with the shard, which the shard uses to detect duplicates.
//! * **Every error reports whether the operation may have taken effect** ([`Error::outcome`]). `NotApplied` is
//!   definite.
//! * **Every call returns** within its deadline (5 s by default), including retries. A node failure only adds latency,
//!   as long as each shard still has a quorum. For a scan the deadline applies to each page, and for a watch it applies
//!   to starting the watch. Acquiring a lock waits as long as the caller allows.
//! * **Concurrent operations are batched.** The client opens one connection to each node, on first use. Idle
//!   subscribers and consumers share a second connection, and watches share a separate set of connections.
//!
//! # Limits
//! * Connections are only encrypted if [`Tls`] is configured. Without it, use the client only on a trusted network.
//! * Sessions don't survive the process. After a restart, an application can't determine the outcome of a write that it
//!   sent before the restart.
//!
//! # Features
//! * `cli` (default): the `kv` command-line tool. Enables `load`.
//! * `backup`: the `backup` module, for backups and restores.
//! * `load`: the `load` module, a load generator.
//! * `blocking`: the `blocking` module, for programs that don't use async.
//! * `json`: the `json` module, which stores the application's own types as values. Enables `serde`.
//! * `object-store`: implements `object_store::ObjectStore` for a [bucket](blobs::Bucket).
//! * `serde`: implements `Serialize` and `Deserialize` for [`Revision`].
//!
//! An application that embeds the client doesn't need any of these: set `default-features = false`.
//!
//! # Testing an application
//! [`testing::MemoryKv`] provides a [`Client`] backed by an in-memory store. Tests can inject failures into selected
//! operations.

// The crate's layers, from the bottom up. Each layer imports only earlier ones, using their full paths.
mod model;

mod net;

mod api;

pub mod blobs;

#[cfg(feature = "backup")]
#[doc(hidden)] // Only for `kv import`.
pub mod import;

pub mod admin;

#[cfg(feature = "backup")]
pub mod backup;

pub mod testing;

mod tools;

#[cfg(all(test, feature = "cli"))]
mod fuzz;

// These are documented in `admin`, so that the front page lists only the types that applications use.
#[doc(no_inline)]
pub use admin::{
    ClusterDetail, ClusterId, ClusterStatus, Epoch, Followed, LogIndex, MapVersion, NodeDetail, NodeReport, NodeStatus,
    ProcessUsage, ReplicaReport, ReplicaStatus, Role, ShardStatus, Term,
};
#[cfg(feature = "blocking")]
pub use api::blocking;
#[cfg(feature = "json")]
pub use api::json;
#[doc(hidden)] // Only for kv-server.
pub use api::{backend::Relay, records};
pub use api::{
    builder::{ClientBuilder, ENDPOINTS_MAX},
    client::Client,
    near_cache::NearCacheStatistics,
    operations::{
        Call,
        bulk::{count::Count, delete_prefix::DeletePrefix, map_reduce::MapReduce},
        expiry::{GetTtl, Increment, Renew},
        get::{GET_MANY_AT_ONCE, Get, GetMany},
        lock::{
            LOCK_TTL_DEFAULT, Lock,
            election::{Election, Leaders},
            guard::LockGuard,
        },
        ready::ReadyCheck,
        scan::{Entries, Scan},
        snapshot::{OpenSnapshot, Snapshot},
        transaction::{
            Committed, Transact, Transaction,
            interactive::{Commit, Interactive, Txn},
            scan::TxnScan,
        },
        update::{Next, Update},
        watch::{Event, Watch, Watching},
        write::{Change, Delete, Deleting, Put, Putting, WaitDurable},
    },
    registration::{REGISTRATION_TTL_DEFAULT, Register, Registration},
    topics,
    watched_map::{WatchMap, WatchedMap},
};
pub use bytes::Bytes;
pub use kv_core::totals::Totals;
pub use kv_core::types::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
#[doc(hidden)] // Only for the front ends in this repository.
pub use model::step::Step;
pub use model::{
    error::{Error, ErrorKind, Outcome, Result},
    key_path::{KeyPart, KeyPath},
    keys::{KeyOrKeys, Keys},
    partition::Partition,
    types::{
        Consistency, DEADLINE_DEFAULT, Durability, Entry, Fate, KeyEntry, NodeId, Previous, Read, Receipt, Revision,
        Secret, ShardId, Token,
    },
    value::IntoValue,
    watch_token::WatchToken,
};
pub use net::dial::{credential::TOKEN_VARIABLE, settings::CONNECT_TIMEOUT_DEFAULT, tls::Tls};
#[doc(hidden)] // Only for kv-server.
pub use net::{forward, transport};
#[cfg(feature = "console")]
#[doc(hidden)] // Only for this repository's binaries.
pub use tools::console;
#[cfg(feature = "load")]
pub use tools::load;
#[cfg(feature = "console")]
#[doc(hidden)] // Only for `kv` and kv-server.
pub use tools::{ticket, topic_text};
