//! Which nodes form a cluster, and which shards each holds: founding, identities, placement and the planner of moves.

pub mod bootstrap;
pub mod identity;
pub mod placement;
#[cfg(feature = "node")]
pub mod planner;
