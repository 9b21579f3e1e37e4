//! Changes of the members of a cluster and of the places of its replicas: submits them, and follows their progress.

pub(super) mod forecast;
pub(super) mod invitation;
pub(super) mod order;
pub(super) mod progress;
pub(super) mod submit;

use kv_core::types::{NodeId, ShardId};

use self::{
    invitation::Invitation,
    order::{Order, Removal},
    submit::Request,
};
use super::handle::Admin;
use crate::model::error::Result;

impl Admin {
    /// Lets a cluster that was upgraded from release 0.1.0 replace silent nodes and split shards by itself.
    /// [`Layout::plan`](crate::admin::Layout::plan) says what it will do.
    pub fn accept_plan(&self) -> Order {
        Order::new(self, Request::Accept)
    }

    /// Lets new nodes on this host join a cluster with TLS, for an hour. They also need a node's certificate that names
    /// the host. A member forgets the invitation when it ends.
    ///
    /// # Errors
    /// If no node has confirmed the invitation. `Invalid` if the cluster has no TLS, or the text is no host.
    pub async fn invite(&self, host: &str) -> Result<Invitation> {
        let deadline = self.backend.call_deadline(None);
        invitation::invite(self.backend.cluster(deadline).await?, host, deadline).await
    }

    /// Moves all replicas and leaderships of a node to other nodes. It stays a member. Here and in the next two
    /// operations, the first member of a host stands for all its members.
    pub fn drain(&self, node: NodeId) -> Order {
        Order::new(self, Request::Drain(node))
    }

    /// Ends the draining of a node, or its removal: it keeps the replicas that it still has, and takes others again.
    pub fn cancel_drain(&self, node: NodeId) -> Order {
        Order::new(self, Request::CancelDrain(node))
    }

    /// Removes nodes for good. Their replicas are made anew on other nodes first, so they may be dead.
    pub fn remove(&self, nodes: impl IntoIterator<Item = NodeId>) -> Removal {
        Removal::new(self, nodes.into_iter().collect())
    }

    /// Moves a replica of a shard from one node to another.
    pub fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Order {
        Order::new(self, Request::Move { shard, from, to })
    }

    /// Sets the nodes that are to have a replica of a shard. The first is to be the preferred leader.
    pub fn set_replicas(&self, shard: ShardId, nodes: impl IntoIterator<Item = NodeId>) -> Order {
        Order::new(self, Request::Place { shard, nodes: nodes.into_iter().collect() })
    }

    /// Splits a shard in two: a new shard, on the same nodes, gets the upper half of its positions of the ring. Reads and
    /// writes go on. Once a split is done, the next operation splits the shard again.
    pub fn split(&self, shard: ShardId) -> Order {
        Order::new(self, Request::Split(shard))
    }

    /// Hands the leadership of a shard to a node that has a replica of it, and makes it the preferred leader. In a
    /// cluster whose members can't change yet, the preferred leader stays, and takes the leadership back after a while.
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Order {
        Order::new(self, Request::TransferLeadership { shard, to })
    }
}
