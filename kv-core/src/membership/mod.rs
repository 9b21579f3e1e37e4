//! Cluster membership and shard assignment: bootstrap, node identities, replica placement and the planner that moves
//! replicas.

pub mod bootstrap;
pub mod identity;
pub mod placement;
#[cfg(feature = "node")]
pub mod planner;
