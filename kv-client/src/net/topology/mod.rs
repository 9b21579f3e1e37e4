//! The client's view of the cluster topology: discovering the nodes, and keeping their addresses and the shard map up
//! to date.

mod addresses;
pub(crate) mod discovery;
pub(crate) mod init;
pub(crate) mod refresh;
pub(crate) mod routing;
