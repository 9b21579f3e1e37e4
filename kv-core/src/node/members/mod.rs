//! Cluster membership from one node's perspective: what the node learns from the meta shard, and what it reports to it.
//!
//! The meta shard stores the cluster's nodes, shards and users. Every node follows that metadata, and reports the facts
//! that only it can observe. The node that leads the meta shard also plans the next changes.
//!
//! | on every node | responsibility |
//! |---|---|
//! | [`peers`] | tracks the connected peers and the feature levels of their builds |
//! | [`pings`] | detects slow partners, the nodes with which this node shares a shard |
//! | [`slowness`] | decides whether this node itself is slow |
//! | [`meta`] | sends commands and reports to the meta shard |
//! | [`map_sync`] | keeps the shard map up to date |
//! | [`user_sync`] | keeps the user table up to date |
//! | [`setting_sync`] | keeps the cluster settings up to date |
//! | [`levels`] | manages the feature level of the cluster, its shards and its connections |
//! | [`lifecycle`] | creates and removes replicas |
//! | [`divisibility`] | checks whether a split would divide the large shards that this node leads |
//! | **on the meta shard's leader** | |
//! | [`repair`] | detects permanently failed nodes |
//! | [`replacement`] | replaces a member with an empty node at the same address |
//! | [`planning`] | decides which replicas to move and which shards to split |

mod divisibility;
pub(super) mod levels;
pub(super) mod lifecycle;
pub(super) mod map_sync;
pub(super) mod meta;
pub(super) mod peers;
pub(super) mod pings;
pub(super) mod planning;
pub(super) mod repair;
pub(super) mod replacement;
pub(super) mod setting_sync;
mod slowness;
pub(super) mod user_sync;
