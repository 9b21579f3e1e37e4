//! Cluster administration: membership, replica placement and users.
//!
//! [`Client::admin`](crate::Client::admin) returns the handle for these operations. An operation returns once the
//! cluster has recorded it. The cluster then performs it in the background, even if this client exits. Use
//! [`Order::wait`] to wait for it to complete.
//!
//! ```no_run
//! # async fn example() -> kv_client::Result<()> {
//! use std::time::Duration;
//! use kv_client::{Client, NodeId};
//!
//! let admin = Client::connect("kv://127.0.0.1:7101").await?.admin();
//! for node in admin.nodes().await? {
//!     println!("node {} is {} and holds {} replicas", node.node, node.standing.name(), node.replicas);
//! }
//! let drain = admin.drain(NodeId(2)).wait(Duration::from_mins(10));
//! let progress = drain.on_progress(|progress| println!("{progress}")).await?;
//! if !progress.is_done() {
//!     println!("node 2 still holds replicas; the cluster keeps moving them");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Errors
//! Invalid arguments fail with `Invalid`, with a message that lists the valid choices. An `Unsupported` error names the
//! nodes that must be upgraded first. `Conflict` means that a later operation superseded the one being waited for. With
//! an in-memory client, every call fails with `Invalid`.

#[cfg(feature = "backup")]
mod activity;
#[cfg(feature = "backup")]
#[doc(hidden)] // Used by `kv`.
pub mod backup_calls;
pub mod doctor;
#[doc(hidden)] // Used by the binaries in this repository.
pub mod format;
mod handle;
mod members;
mod policy;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod users;

#[doc(hidden)] // Used by kv-server.
pub use self::status::report::query_failure;
pub use self::{
    handle::Admin,
    members::{
        forecast::{Forecast, Gain, Loss},
        invitation::Invitation,
        order::{Order, Removal, Wait},
        progress::Progress,
    },
    status::{
        ClusterDetail,
        broken_links::BrokenLink,
        layout::{Layout, Node, Plan, Replica, Shard, Standing},
        outlook::{Outlook, RepairHold},
        reason::{Reason, Step},
        report::{
            ClusterStatus, Followed, NodeDetail, NodeReport, NodeStatus, ProcessUsage, ReplicaReport, ReplicaStatus,
            Role, ShardStatus,
        },
        settings::Setting,
    },
    users::{
        Act, Changed, NewToken, User, UserList,
        rights::{Limits, Rights},
    },
};
pub use kv_core::{
    placement::Tolerance,
    types::{ClusterId, Epoch, LogIndex, MapVersion, Term},
};
