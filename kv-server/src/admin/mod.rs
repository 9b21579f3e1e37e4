//! Administration of the cluster.
//!
//! * [`membership`] brings changes of members and shards to the leader of the meta shard.
//! * [`user_store`] changes users in the same way, and records who did what. [`cluster_events`] records what no user did.
//! * [`policy`] changes the standing decisions of administrators, the cluster's [`settings`] among them.
//! * [`status`] tells how this node is. [`topic_metrics`] measures the topics in the shards that it leads.
//! * [`socket`] makes a new administrator for an operator who has lost all tokens.
//! * [`recovery`] lets a cluster go on after it has lost a majority for good.

pub(crate) mod cluster_events;
pub(crate) mod membership;
pub(crate) mod policy;
pub mod recovery;
pub(crate) mod settings;
pub(crate) mod socket;
pub(crate) mod status;
pub(crate) mod topic_metrics;
pub(crate) mod user_store;
