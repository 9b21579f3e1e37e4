//! The whole algorithm of kv, without IO.
//!
//! Invariant: the crate names no runtime, socket, file, thread, clock or random number, in its manifest or in its code.
//! Time comes in as a number and randomness as a seed. Effects leave as values. `clippy.toml` refuses types and
//! functions that would make two runs with the same input differ.
//!
//! Invariant: clients link no consensus code. They use this crate without its feature `node`: types, ring, map and
//! router. The feature `files` adds states and their files, for the reader of backups.

// A client uses few of the items that a node does. The others are private then, so that rustc generates no code for them.
#![cfg_attr(not(feature = "node"), allow(dead_code, unreachable_pub, unused_imports))]

#[macro_use]
pub mod points;

// The layers. Each imports only those above it in this list, by their full paths.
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

// Other crates name the modules without their layer, as kv-client and kv-server show them in their public types.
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

// Released programs know the module by this name.
#[doc(hidden)]
pub use self::membership::bootstrap as founding;

/// Backups and restores: their requests, the cut, and the reader of their files.
pub mod backup {
    #[cfg(feature = "files")]
    pub use crate::{
        checkpoint::{backup_diff::*, backup_reader::*, job::MANIFEST_FILES_MAX, transfer::offers::CHUNK_BYTES_MAX},
        storage::disk::FileSource,
    };
    pub use crate::{model::backup::*, routing::backup_cut::*};
}

/// Topics: their keys, records and commands, and the rules by which these change.
pub mod topic {
    pub use crate::{model::topic::*, topics::*};
}

/// Users, their rights, and the file in which a node keeps them.
pub mod users {
    pub use crate::{model::users::*, storage::users_file::*};
}
