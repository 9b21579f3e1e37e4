//! All of kv's algorithms, without any IO.
//!
//! Invariant: neither the crate's code nor its manifest refers to a runtime, socket, file, thread, clock or random
//! number source. Time is passed in as a number, and randomness as a seed. Side effects are returned as values.
//! `clippy.toml` bans types and functions that could make two runs with the same input differ.
//!
//! Invariant: clients don't link any consensus code. They use this crate without the `node` feature, which leaves the
//! types, hash ring, shard map and router. The `files` feature adds shard states and their checkpoint files, for
//! reading backups.

// A client uses only a few of the items that a node does. In client builds the rest are private, so that rustc
// generates no code for them.
#![cfg_attr(not(feature = "node"), allow(dead_code, unreachable_pub, unused_imports))]

#[macro_use]
pub mod points;

// The crate's layers. Each imports only from the layers listed above it, using their full paths.
mod model;

mod topics;

mod storage;

mod membership;

mod routing;

#[cfg(feature = "node")]
pub mod state;
#[cfg(all(feature = "files", not(feature = "node")))]
mod state;

#[cfg(feature = "node")]
pub mod checkpoint;
#[cfg(all(feature = "files", not(feature = "node")))]
mod checkpoint;

#[cfg(feature = "node")]
mod turn;

#[cfg(feature = "node")]
mod replica;

#[cfg(feature = "node")]
pub mod node;

#[cfg(all(feature = "node", any(test, feature = "testing")))]
pub mod testing;

// Other crates refer to these modules without the layer prefix, which is also how they appear in the public types of
// kv-client and kv-server.
pub use self::{
    membership::{bootstrap, placement},
    model::{
        cluster_settings, codec, command, configuration, counter, error, leap, level, policy, range, refusal, ring,
        shard_map, snapshot, types,
    },
    routing::{parallel, router, scan, totals, watch},
    storage::disk,
};
#[cfg(feature = "node")]
pub use self::{
    membership::{identity, planner},
    node::recovery,
    storage::{file_tree, log},
    turn::{inbox, io, message, settings},
};

/// Backups and restores: their requests, the consistent cut across shards, and the reader for backup files.
pub mod backup {
    #[cfg(feature = "files")]
    pub use crate::{
        checkpoint::{backup_diff::*, backup_reader::*, job::MANIFEST_FILES_MAX, transfer::offers::CHUNK_BYTES_MAX},
        storage::disk::FileSource,
    };
    pub use crate::{model::backup::*, routing::backup_cut::*};
}

/// Topics: their keys, records and commands, and the rules for updating them.
pub mod topic {
    pub use crate::{model::topic::*, topics::*};
}

/// Users, their permissions, and the file in which a node stores them.
pub mod users {
    pub use crate::{model::users::*, storage::users_file::*};
}
