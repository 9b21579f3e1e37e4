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
//!     println!("{} at revision {}", entry.text()?, entry.revision);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Beyond get and put
//! | for | see |
//! |---|---|
//! | ranges of keys, in order | [`Client::scan`] |
//! | whole ranges, in parallel | [`Client::count`], [`Client::map_reduce`], [`Client::partitions`], [`Client::delete_prefix`] |
//! | a whole range at one moment | [`Client::snapshot`] |
//! | keys that expire | [`Put::ttl`], [`Client::renew`], [`Client::ttl`] |
//! | counters | [`Client::increment`] |
//! | several keys at one moment | [`Client::transact`], [`Client::transaction`] |
//! | changes as they happen | [`Client::watch`] |
//! | messages and queues | [`topics`] |
//! | a local copy of a prefix | [`Client::watched_map`] |
//! | values of any size | [`Client::blobs`] |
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
//!   Idle subscribers and consumers share a second one. Watches share connections of their own.
//!
//! # Limits
//! * Connections are encrypted only with [`Tls`]. Without it, use them only within a trusted network.
//! * Sessions end with the process. After a restart, an application can't find out the outcome of a write from before.
//!
//! # Features
//! * `cli`, on by default: the command line `kv`. It enables `load`.
//! * `backup`: the module `backup`, for backups and restores.
//! * `load`: the module `load`, a load generator.
//! * `blocking`: the module `blocking`, for programs without async.
//! * `json`: the module `json`, for values as the application's own types. It enables `serde`.
//! * `object-store`: a [bucket](blobs::Bucket) is an `object_store::ObjectStore`.
//! * `serde`: [`Revision`] implements `Serialize` and `Deserialize`.
//!
//! An application that embeds the client needs none: set `default-features = false`.
//!
//! # Testing an application
//! [`testing::MemoryKv`] gives a [`Client`] on a store in memory. A test can make chosen operations fail.

// `kv` compiles the module `backup` too, so the module calls the library `kv_client`. bin/kv/main.rs says why.
#[cfg(feature = "backup")]
extern crate self as kv_client;

// The layers. Each imports only those before it, by their full paths.
#[doc(hidden)] // For the programs of this repository.
pub mod text;

mod model;

mod net;

mod api;

pub mod blobs;

#[cfg(any(feature = "backup", feature = "cli"))]
#[doc(hidden)] // For `kv import`, and for the module `backup`, also as a part of `kv`.
pub mod import;

pub mod admin;

#[cfg(feature = "backup")]
pub mod backup;

pub mod testing;

mod tools;

#[cfg(all(test, feature = "cli"))]
mod fuzz;

pub use admin::status::{
    ClusterDetail,
    report::{
        ClusterStatus, Followed, NodeDetail, NodeReport, NodeStatus, ProcessUsage, ReplicaReport, ReplicaStatus, Role,
        ShardStatus,
    },
};
#[doc(hidden)] // For the server.
pub use api::backend::Relay;
#[cfg(feature = "blocking")]
pub use api::blocking;
#[cfg(feature = "json")]
pub use api::json;
pub use api::{
    backend::DEADLINE_DEFAULT,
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
        scan::{Entries, Scan},
        snapshot::{OpenSnapshot, Snapshot},
        transaction::{
            Committed, Transact, Transaction,
            interactive::{Interactive, Txn},
        },
        update::{Next, Update},
        watch::{Event, Watch, Watching},
        write::{Change, Delete, Deleting, Put, Putting, WaitDurable},
    },
    topics,
    watched_map::{WatchMap, WatchedMap},
};
pub use bytes::Bytes;
pub use kv_core::totals::Totals;
pub use kv_core::types::{ClusterId, Epoch, KEY_BYTES_MAX, LogIndex, MapVersion, Term, VALUE_BYTES_MAX};
pub use model::{
    error::{Error, ErrorKind, Outcome, Result},
    keys::{KeyOrKeys, Keys},
    partition::Partition,
    types::{
        Consistency, Durability, Entry, Fate, KeyEntry, NodeId, Previous, Read, Receipt, Revision, Secret, ShardId,
        Token,
    },
    value::IntoValue,
    watch_token::WatchToken,
};
#[doc(hidden)] // For the server.
pub use net::transport;
pub use net::{
    dial::{credential::TOKEN_VARIABLE, settings::CONNECT_TIMEOUT_DEFAULT, tls::Tls},
    forward,
};
#[cfg(feature = "console")]
#[doc(hidden)] // For the programs of this repository.
pub use tools::console;
#[cfg(feature = "load")]
pub use tools::load;
#[cfg(feature = "console")]
#[doc(hidden)] // For `kv` and the server.
pub use tools::{ticket, topic_text};

// A test of the default features: this comparison is ambiguous once the library links `serde_json`, here and in every
// application. Only clippy compiles it, since an application's own features may make a dependency link that crate.
#[cfg(all(clippy, feature = "cli", not(any(feature = "backup", feature = "json", feature = "object-store"))))]
const _: fn(usize, &[usize]) -> bool = |count, numbers| count == numbers.iter().sum();
