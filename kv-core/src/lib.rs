//! The whole algorithm of kv, without IO.
//!
//! Invariant: the crate names no runtime, socket, file, thread, clock or random number, in its manifest or in its code.
//! Time comes in as a number and randomness as a seed. Effects leave as values. `clippy.toml` refuses types and
//! functions that would make two runs with the same input differ.
//!
//! Invariant: clients link no consensus code. They use this crate without its feature `node`: types, ring, map and
//! router.

#[macro_use]
pub mod points;

// The layers. Each imports only those above it in this list, by their full paths.
mod model;

mod storage;

mod membership;

mod routing;

#[cfg(feature = "node")]
pub mod state;

#[cfg(feature = "node")]
pub mod checkpoint;

#[cfg(feature = "node")]
mod turn;

#[cfg(feature = "node")]
mod replica;

#[cfg(feature = "node")]
pub mod node;

#[cfg(all(feature = "node", any(test, feature = "testing")))]
pub mod testing;

// Other crates name the modules without their layer, as kv-client and kv-server show them in their public types.
#[cfg(feature = "node")]
pub use self::{
    membership::planner,
    node::recovery,
    storage::{file_tree, log},
    turn::{inbox, io, message, settings},
};
pub use self::{
    membership::{founding, identity, placement},
    model::{
        codec,
        command::{self, counter},
        configuration, error, leap, level, policy, range, ring, shard_map, types,
    },
    routing::{router, scan, watch},
    storage::disk,
};

/// Users, their rights, and the file in which a node keeps them.
pub mod users {
    pub use crate::{model::users::*, storage::users_file::*};
}
