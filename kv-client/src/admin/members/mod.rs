//! Submits changes to cluster membership and replica placement, and tracks their progress.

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
    /// Allows a cluster that was upgraded from release 0.1.0 to replace unresponsive nodes and split shards
    /// automatically. [`Layout::plan`](crate::admin::Layout::plan) describes what the cluster will do.
    pub fn accept_plan(&self) -> Order {
        Order::new(self, Request::Accept)
    }

    /// Allows new nodes on `host` to join a TLS-enabled cluster for the next hour. They also need a node certificate
    /// for that host. Members keep the invitation only in memory and lose it when they exit.
    ///
    /// # Errors
    /// Fails if no node confirms the invitation. The error is `Invalid` if the cluster doesn't use TLS or `host` is not
    /// a valid host.
    pub async fn invite(&self, host: &str) -> Result<Invitation> {
        let deadline = self.backend.call_deadline(None);
        invitation::invite(self.backend.cluster(deadline).await?, host, deadline).await
    }

    /// Moves all replicas and leaderships off a node. The node remains a member of the cluster.
    ///
    /// A server process may run several nodes. Passing the first of them to this method, `cancel_drain` or `remove`
    /// applies the operation to all of them.
    pub fn drain(&self, node: NodeId) -> Order {
        Order::new(self, Request::Drain(node))
    }

    /// Cancels the drain or removal of a node. The node keeps its remaining replicas and accepts new ones again.
    pub fn cancel_drain(&self, node: NodeId) -> Order {
        Order::new(self, Request::CancelDrain(node))
    }

    /// Permanently removes nodes from the cluster. Their replicas are first rebuilt on other nodes, so this also works
    /// for nodes that are dead.
    pub fn remove(&self, nodes: impl IntoIterator<Item = NodeId>) -> Removal {
        Removal::new(self, nodes.into_iter().collect())
    }

    /// Moves a replica of a shard from one node to another.
    pub fn move_replica(&self, shard: ShardId, from: NodeId, to: NodeId) -> Order {
        Order::new(self, Request::Move { shard, from, to })
    }

    /// Sets the nodes that should hold a shard's replicas. The first node becomes the preferred leader.
    pub fn set_replicas(&self, shard: ShardId, nodes: impl IntoIterator<Item = NodeId>) -> Order {
        Order::new(self, Request::Place { shard, nodes: nodes.into_iter().collect() })
    }

    /// Splits a shard in two. A new shard on the same nodes takes over the upper half of the shard's range of the hash
    /// ring. Reads and writes continue during the split. Submitting the operation again after the split has finished
    /// splits the shard a second time.
    pub fn split(&self, shard: ShardId) -> Order {
        Order::new(self, Request::Split(shard))
    }

    /// Transfers leadership of a shard to a node that holds one of its replicas, and makes that node the preferred
    /// leader.
    pub fn transfer_leadership(&self, shard: ShardId, to: NodeId) -> Order {
        Order::new(self, Request::TransferLeadership { shard, to })
    }
}
