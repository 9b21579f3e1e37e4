//! The client's view of its cluster: how it finds the nodes, and how it keeps their addresses and the shard map fresh.

mod addresses;
pub(crate) mod discovery;
pub(crate) mod refresh;
pub(crate) mod routing;
