//! Cluster administration.
//!
//! * [`membership`] routes membership and shard changes to the meta shard's leader.
//! * [`user_store`] does the same for user changes, and records who did what. [`cluster_events`] records events that no
//!   user caused. [`old_tokens`] deletes rotated tokens when they expire.
//! * [`policy`] changes the persistent decisions of administrators, including the cluster [`settings`].
//! * [`status`] reports this node's status, and [`member_status`] fetches that of other nodes. [`topic_metrics`]
//!   collects statistics for the topics in the shards that this node leads.
//! * [`socket`] creates a new administrator for an operator who lost all tokens.
//! * [`recovery`] recovers a cluster that permanently lost its quorum.

pub(crate) mod cluster_events;
pub(crate) mod member_status;
pub(crate) mod membership;
pub(crate) mod old_tokens;
pub(crate) mod policy;
pub mod recovery;
pub(crate) mod settings;
pub(crate) mod socket;
pub(crate) mod status;
pub(crate) mod topic_metrics;
pub(crate) mod user_store;
