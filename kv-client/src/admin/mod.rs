//! Members of a cluster, the places of its replicas, and its users: the orders of an operator.
//!
//! [`Client::admin`] gives a handle. An order returns once the cluster has recorded it, and the cluster then carries it
//! out by itself, even if this client ends. [`Order::wait`] follows it.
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
//! first. `Conflict` says that a later order has replaced the one that was waited for. With a client in memory, each call
//! fails with `Invalid`.

mod format;
mod members;
pub(crate) mod status;
#[cfg(test)]
mod tests;
mod users;

use kv_core::types::{NodeId, ShardId};
use tokio::time::Instant;

use self::status::ask_all;
use crate::{
    api::client::{Client, TIMEOUT_MAX},
    model::error::Result,
};
use members::{invitation, submit::What};

pub use self::{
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
    },
    users::{
        Act, Changed, NewToken, User, UserList,
        rights::{Limits, Rights},
    },
};
pub use kv_core::placement::Tolerance;

/// Looks at the members of a cluster and changes them; made by [`Client::admin`].
#[derive(Clone, Debug)]
pub struct Admin {
    client: Client,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { client }
    }

    /// The members of the cluster, and where its replicas are. Asks every node.
    ///
    /// # Errors
    /// Those of [`Client::status`].
    pub async fn layout(&self) -> Result<Layout> {
        let deadline = Instant::now() + self.client.deadline().min(TIMEOUT_MAX);
        Ok(ask_all(self.client.cluster(deadline).await?).await?.layout)
    }

    /// The nodes of [`Admin::layout`].
    ///
    /// # Errors
    /// Those of [`Client::status`].
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        Ok(self.layout().await?.nodes)
    }

    /// The shards of [`Admin::layout`].
    ///
    /// # Errors
    /// Those of [`Client::status`].
    pub async fn shards(&self) -> Result<Vec<Shard>> {
        Ok(self.layout().await?.shards)
    }

    /// Lets a cluster that was upgraded from release 0.1.0 replace silent nodes and split shards by itself.
    /// [`Layout::plan`] says what it will do.
    pub fn accept_plan(&self) -> Order {
        Order::new(self, What::Accept)
    }

    /// Lets new nodes on this host join a cluster with TLS, for an hour. They also need a node's certificate that names
    /// the host. A member forgets the invitation when it ends.
    ///
    /// # Errors
    /// If no node has confirmed the invitation. `Invalid` if the cluster has no TLS, or the text is no host.
    pub async fn invite(&self, host: &str) -> Result<Invitation> {
        let deadline = Instant::now() + self.client.deadline().min(TIMEOUT_MAX);
        invitation::invite(self.client.cluster(deadline).await?, host, deadline).await
    }

    /// Moves all replicas and leaderships of a node to other nodes. It stays a member.
    pub fn drain(&self, node: NodeId) -> Order {
        Order::new(self, What::Drain(node))
    }

    /// Ends the draining of a node, or its removal: it keeps the replicas that it still has, and takes others again.
    pub fn cancel_drain(&self, node: NodeId) -> Order {
        Order::new(self, What::CancelDrain(node))
    }

    /// Removes nodes for good. Their replicas are made anew on other nodes first, so they may be dead.
    pub fn remove(&self, nodes: impl IntoIterator<Item = NodeId>) -> Removal {
        Removal::new(self, nodes.into_iter().collect())
    }

    /// Moves a replica of a shard from one node to another.
    pub fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Order {
        Order::new(self, What::Move { shard, from, to })
    }

    /// Sets the nodes that are to have a replica of a shard. The first is to be the preferred leader.
    pub fn set_replicas(&self, shard: ShardId, nodes: impl IntoIterator<Item = NodeId>) -> Order {
        Order::new(self, What::Place { shard, nodes: nodes.into_iter().collect() })
    }

    /// Splits a shard in two: a new shard, on the same nodes, gets the upper half of its positions of the ring. Reads and
    /// writes go on. Once a split is done, the next order splits the shard again.
    pub fn split(&self, shard: ShardId) -> Order {
        Order::new(self, What::Split(shard))
    }

    /// Hands the leadership of a shard to a node that has a replica of it, and makes it the preferred leader. In a
    /// cluster whose members can't change yet, the preferred leader stays, and takes the leadership back after a while.
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Order {
        Order::new(self, What::Lead { shard, to })
    }
}
