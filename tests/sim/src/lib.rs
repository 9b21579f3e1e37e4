//! kv's deterministic simulator, and the other tests that only need kv-core. This crate uses no async runtime and opens
//! no sockets. See `tests/README.md` for a guide.
//!
//! Each module only imports the modules listed above it:
//!
//! | module | contents |
//! |---|---|
//! | [`disk`] | a simulated disk that tears writes and loses unsynced data |
//! | [`invariants`] | the properties that must hold in every simulated run |
//! | [`script`] | runs the golden scripts in `tests/sim/scripts` |
//! | [`simulator`] | whole clusters with clients and faults, generated from a seed |
//! | [`planted`] | applies the mutants in `tests/sim/bugs` to a copy of the sources |
//! | [`sweep`] | chooses between the small and the full size of tests with many cases |

pub mod disk;
pub mod invariants;
pub mod planted;
pub mod script;
pub mod simulator;
pub mod sweep;
