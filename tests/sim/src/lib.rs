//! The simulator of kv, and the other tests that need only its core. It needs no runtime and opens no socket.
//! `tests/README.md` is the guide.
//!
//! A folder imports only those above it:
//!
//! | folder | contents |
//! |---|---|
//! | [`disk`] | a simulated disk that tears writes and forgets what was not synced |
//! | [`invariants`] | the properties that must hold in every simulated run |
//! | [`script`] | runs the golden scripts of `tests/sim/scripts` |
//! | [`simulator`] | whole clusters with clients and faults, drawn from a seed |
//! | [`planted`] | plants the bugs of `tests/sim/bugs` in a copy of the sources |
//! | [`sweep`] | the small and the full size of tests with many cases |

pub mod disk;
pub mod invariants;
pub mod planted;
pub mod script;
pub mod simulator;
pub mod sweep;
