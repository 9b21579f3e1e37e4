//! Members of a cluster, the places of its replicas, and its users: the operations of an administrator.
//!
//! [`Client::admin`](crate::Client::admin) gives a handle. An operation returns once the cluster has recorded it, and the
//! cluster then carries it out by itself, even if this client ends. [`Order::wait`] follows it.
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
//! let drain = admin.drain(NodeId(2)).wait(Duration::from_secs(600));
//! let progress = drain.on_progress(|progress| println!("{progress}")).await?;
//! if !progress.is_done() {
//!     println!("node 2 still holds replicas; the cluster goes on moving them");
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Errors
//! A mistake is `Invalid`, with a message that says what there is. `Unsupported` names the nodes that must be upgraded
//! first. `Conflict` says that a later operation has replaced the one that was waited for. With a client in memory, each call
//! fails with `Invalid`.

#[cfg(any(feature = "backup", feature = "cli"))]
#[doc(hidden)] // For the module `backup`, also as a part of `kv`.
pub mod backup_calls;
pub mod doctor;
#[doc(hidden)] // For the programs of this repository.
pub mod format;
mod handle;
mod members;
mod policy;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod users;

#[doc(hidden)] // For the server.
pub use self::status::{
    broken_links::{NOT_HEARD_OF, STILL_JOINING},
    layout::ADDRESS_TAKEN,
};
pub use self::{
    handle::Admin,
    members::{
        forecast::{Forecast, Gain, Loss},
        invitation::Invitation,
        order::{Order, Removal, Wait},
        progress::Progress,
    },
    status::{
        broken_links::BrokenLink,
        layout::{Layout, Node, Plan, Replica, Shard, Standing},
        outlook::{Outlook, RepairHold},
        reason::{Reason, Step},
        settings::Setting,
    },
    users::{
        Act, Changed, NewToken, User, UserList,
        rights::{Limits, Rights},
    },
};
pub use kv_core::placement::Tolerance;
