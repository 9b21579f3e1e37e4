//! Follows watches in a cluster, on connections of their own.

pub(crate) mod connections;
pub(crate) mod follower;
