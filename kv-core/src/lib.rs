//! The whole algorithm of kv, without IO.
//!
//! Invariant: the crate names no runtime, socket, file, thread, clock or random number, in its manifest or in its code.
//! Time comes in as a number and randomness as a seed. Effects leave as values. `clippy.toml` refuses types and
//! functions that would make two runs with the same input differ.
//!
//! Invariant: clients link no consensus code. They use this crate without its feature `node`: types, ring, map and
//! router.

/// Whether a planted bug is switched on: the constant `false`, except in the mutant build.
#[cfg(not(kv_mutants))]
#[macro_export]
macro_rules! mutant {
    ($($bug:literal)|+) => {
        false
    };
}

/// Whether a planted bug, or one of several, is switched on in this thread.
#[cfg(kv_mutants)]
#[macro_export]
macro_rules! mutant {
    ($($bug:literal)|+) => {
        $($crate::mutants::on($bug))||+
    };
}

#[macro_use]
pub mod points;

pub mod codec;
pub mod command;
pub mod configuration;
pub mod counter;
pub mod disk;
pub mod error;
pub mod founding;
pub mod identity;
pub mod leap;
pub mod level;
#[cfg(kv_mutants)]
pub mod mutants;
pub mod placement;
#[cfg(feature = "node")]
pub mod planner;
pub mod range;
pub mod ring;
pub mod router;
pub mod scan;
#[cfg(feature = "node")]
pub mod settings;
pub mod shard_map;
pub mod types;
pub mod users;
pub mod watch;

#[cfg(feature = "node")]
pub mod checkpoint;
#[cfg(feature = "node")]
mod consensus;
#[cfg(feature = "node")]
pub mod file_tree;
#[cfg(feature = "node")]
pub mod inbox;
#[cfg(feature = "node")]
pub mod io;
#[cfg(feature = "node")]
pub mod log;
#[cfg(feature = "node")]
pub mod message;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
pub mod recovery;
#[cfg(feature = "node")]
mod replica;
#[cfg(feature = "node")]
mod requests;
#[cfg(feature = "node")]
mod sequences;
#[cfg(feature = "node")]
mod snapshots;
#[cfg(feature = "node")]
pub mod state;
#[cfg(feature = "node")]
mod turn;
