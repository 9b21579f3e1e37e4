//! Runs watches against a cluster, over dedicated connections.

pub(crate) mod connections;
pub(crate) mod follower;
