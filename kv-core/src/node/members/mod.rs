//! The node as a member of its cluster: what it learns from the meta shard, and what it reports there.
//!
//! The meta shard is the cluster's record of nodes, shards and users. Every node follows that record, and reports the
//! facts that only it can know. The node that leads the meta shard also plans the next changes.
//!
//! | at every node | |
//! |---|---|
//! | [`peers`] | which nodes it hears, and the levels of their builds |
//! | [`pings`] | which of its partners are slow |
//! | [`slowness`] | whether it is slow itself |
//! | [`meta`] | the way to the meta shard |
//! | [`map_sync`] | its map |
//! | [`user_sync`] | its table of users |
//! | [`setting_sync`] | the cluster's settings |
//! | [`levels`] | the level of the cluster, of its shards and of its connections |
//! | [`lifecycle`] | the replicas that come and go |
//! | [`divisibility`] | whether a split would part the large shards that it leads |
//! | **at the leader of the meta shard** | |
//! | [`repair`] | which nodes are silent for good |
//! | [`replacement`] | which members give way to an empty node at their address |
//! | [`planning`] | which replicas move, and which shards split |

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
