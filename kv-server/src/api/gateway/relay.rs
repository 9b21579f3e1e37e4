//! The way to a node that this one can't reach, through a third node.
//!
//! Raft goes on while a leader reaches a majority, so a node may be cut off from a leader for hours. It then sends its calls to
//! another node with the id of the leader in place of the epoch. That node passes them on as they are.
//!
//! Invariant: a call takes at most one detour, and only if it has not been sent directly.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kv_client::{
    forward::Forwarder,
    transport::{Dial, NotConnected},
};
use kv_core::{
    error::{Error, ErrorKind, Outcome},
    level::Level,
    shard_map::CheckedMap,
    types::{Epoch, NodeId, ShardId, UserId},
};
use kv_proto::v1;
use tonic::transport::Channel;

use crate::{
    net::dial::{Dialer, PingFrequency},
    shared::{Shared, view::ClusterView},
};

/// Marks an epoch that is the id of a node. No row has such an epoch.
const RELAY_FLAG: u64 = 1 << 63;

/// The node to which an operation with this epoch is to be passed on.
pub(crate) fn relay_target(epoch: u64) -> Option<NodeId> {
    epoch.checked_sub(RELAY_FLAG).map(NodeId)
}

/// An operation for a replica at another node.
#[derive(Clone)]
pub(crate) struct RemoteOperation {
    pub(crate) to: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) user: UserId,
    pub(crate) call: v1::op::Operation,
    /// The time to wait for the answer.
    pub(crate) timeout: Duration,
    /// Whether the wait ends sooner if the node sends nothing at all.
    pub(crate) fails_if_unresponsive: bool,
}

impl RemoteOperation {
    /// Sends it to its node, or through another one if that can't be reached.
    pub(super) async fn send(
        self,
        epoch: Epoch,
        shared: &Shared,
        forwarder: &Forwarder,
    ) -> Result<v1::result::Result, Error> {
        let map = shared.view.known_map()?;
        let to = self.to;
        let is_relay_candidate = |node: &NodeId| {
            !map.map().members.hosts.shares(*node, &[to, shared.identity.node()])
                && shared.peering.starts.is_connected(*node)
        };
        // Older builds pass nothing on.
        let nodes = map.map().nodes.iter().filter(|_| map.map().members.level >= Level::DETOURS);
        let relay_node =
            || fastrand::choice(nodes.clone().map(|node| node.node).filter(is_relay_candidate).collect::<Vec<_>>());

        let mut remote = self;
        let through = match (!shared.peering.starts.is_connected(to)).then(relay_node).flatten() {
            Some(through) => through,
            None => {
                // A detour follows only if the call was never sent, so that it can't take effect twice.
                let began = tokio::time::Instant::now();
                let result = remote.clone().send_to(to, epoch, (shared, &map), forwarder).await;
                match result.as_ref().is_err_and(was_not_sent).then(relay_node).flatten() {
                    Some(through) if began.elapsed() < remote.timeout => {
                        remote.timeout = remote.timeout.saturating_sub(began.elapsed());
                        through
                    }
                    _ => return result,
                }
            }
        };

        remote.send_to(through, Epoch(RELAY_FLAG + to.0), (shared, &map), forwarder).await
    }

    /// Sends it on the stream to one node.
    pub(super) async fn send_to(
        self,
        node: NodeId,
        epoch: Epoch,
        (shared, map): (&Shared, &CheckedMap),
        forwarder: &Forwarder,
    ) -> Result<v1::result::Result, Error> {
        let address = map.node(node).map(|node| node.client_address.as_str()).unwrap_or_default();
        if address.is_empty() {
            return Err(Error::not_applied(
                ErrorKind::NoQuorum,
                format!("node {node} has not published its address yet"),
            ));
        }
        if !shared.peering.links.allows(shared.identity.node(), node) {
            return Err(Error::not_applied(ErrorKind::NoQuorum, format!("a test has cut the link to node {node}")));
        }

        #[cfg(feature = "traces")]
        if crate::telemetry::traces::Trace::current().is_some() {
            let Self { user, shard, call, timeout, fails_if_unresponsive, .. } = self;
            let timeout = (timeout, fails_if_unresponsive);
            return Box::pin(super::traced::forward(shared, user, (node, address), (shard, epoch), call, timeout))
                .await;
        }

        forwarder
            .call_for(
                self.user,
                shared.identity.cluster_id(),
                (node, address),
                (self.shard, epoch),
                self.call,
                (self.timeout, self.fails_if_unresponsive),
            )
            .await
    }
}

/// Whether the error is that of the connection. A node that answers without a leader also says when to ask again.
fn was_not_sent(error: &Error) -> bool {
    (error.kind(), error.outcome()) == (ErrorKind::NoQuorum, Outcome::NotApplied) && error.retry_after_ms().is_none()
}

/// New streams to the other nodes.
pub(super) fn forwarder(shared: &Shared) -> Forwarder {
    Forwarder::with_dialer(Arc::new(MemberDialer {
        dialer: Arc::clone(&shared.dialer),
        view: Arc::clone(&shared.view),
    }))
}

/// Connects to the nodes to which calls of clients are passed on.
struct MemberDialer {
    dialer: Arc<Dialer>,
    view: Arc<ClusterView>,
}

impl Dial for MemberDialer {
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        Box::pin(self.dialer.connect_member(self.view.peer_addresses(node), address, PingFrequency::Frequent))
    }
}
