//! Relays requests through a third node when this node can't reach the target directly.
//!
//! Raft keeps working as long as the leader reaches a quorum, so a node can be partitioned from a leader for hours. The
//! node then sends its requests to another node, with the leader's id in the epoch field. That node forwards them
//! unchanged.
//!
//! Invariant: a request is relayed at most once, and only if it was not sent directly.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use kv_client::{
    forward::Forwarder,
    transport::{Dial, NotConnected},
};
use kv_core::{
    error::{Error, ErrorKind, Outcome},
    shard_map::CheckedMap,
    types::{Epoch, NodeId, ShardId, UserId},
};
use kv_proto::v1;
use tonic::transport::Channel;

use crate::{
    net::dial::{Dialer, PingFrequency},
    shared::{Shared, view::ClusterView},
};

/// The recipient of a forwarded operation, as encoded in the operation's `epoch` field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    /// The receiving node's own replica runs the operation. Holds the expected shard epoch, or 0 to skip that check.
    Replica(Epoch),
    /// The receiving node relays the operation to the given node.
    RelayTo(NodeId),
}

impl Recipient {
    /// Set in the `epoch` field when the remaining bits are a node id. No shard's epoch has this bit.
    const RELAY_FLAG: u64 = 1 << 63;

    /// Returns the value to send in an operation's `epoch` field.
    fn encode(self) -> Epoch {
        match self {
            Self::Replica(epoch) => epoch,
            Self::RelayTo(node) => Epoch(Self::RELAY_FLAG + node.0),
        }
    }

    /// Decodes the `epoch` field of a received operation.
    pub(crate) fn decode(field: Epoch) -> Self {
        match field.0.checked_sub(Self::RELAY_FLAG) {
            Some(node) => Self::RelayTo(NodeId(node)),
            None => Self::Replica(field),
        }
    }
}

/// An operation to be sent to a replica on another node.
#[derive(Clone)]
pub(crate) struct RemoteOperation {
    pub(crate) to: NodeId,
    pub(crate) shard: ShardId,
    pub(crate) user: UserId,
    pub(crate) call: v1::op::Operation,
    /// How long to wait for the response.
    pub(crate) timeout: Duration,
    /// Whether to fail before the timeout if the remote node sends nothing at all.
    pub(crate) fails_if_unresponsive: bool,
}

impl RemoteOperation {
    /// Sends the operation to its target node, relaying it through a third node if the target is unreachable.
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
        let nodes = map.map().nodes.iter();
        let relay_node =
            || fastrand::choice(nodes.clone().map(|node| node.node).filter(is_relay_candidate).collect::<Vec<_>>());

        let mut remote = self;
        let through = match (!shared.peering.starts.is_connected(to)).then(relay_node).flatten() {
            Some(through) => through,
            None => {
                // Relay only if the request was never sent, so that it can't take effect twice.
                let began = tokio::time::Instant::now();
                let result = remote.clone().send_to(to, Recipient::Replica(epoch), shared, &map, forwarder).await;
                match result.as_ref().is_err_and(was_not_sent).then(relay_node).flatten() {
                    Some(through) if began.elapsed() < remote.timeout => {
                        remote.timeout = remote.timeout.saturating_sub(began.elapsed());
                        through
                    }
                    _ => return result,
                }
            }
        };

        remote.send_to(through, Recipient::RelayTo(to), shared, &map, forwarder).await
    }

    /// Sends the operation directly to `node` on the forwarder's stream.
    pub(super) async fn send_to(
        self,
        node: NodeId,
        recipient: Recipient,
        shared: &Shared,
        map: &CheckedMap,
        forwarder: &Forwarder,
    ) -> Result<v1::result::Result, Error> {
        let address = map.node(node).map_or_default(|node| node.client_address.as_str());
        if address.is_empty() {
            return Err(Error::not_applied(
                ErrorKind::NoQuorum,
                format!("node {node} has not published its address yet"),
            ));
        }
        if !shared.peering.links.allows(shared.identity.node(), node) {
            return Err(Error::not_applied(ErrorKind::NoQuorum, format!("a test has cut the link to node {node}")));
        }

        let epoch = recipient.encode();
        #[cfg(feature = "traces")]
        if crate::telemetry::traces::Trace::current().is_some() {
            return Box::pin(super::traced::forward(shared, self, node, address, epoch)).await;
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

/// Checks whether an error is a connection failure, meaning that the request was never sent. This is a `NoQuorum` error
/// without a retry delay. A reachable node whose shard has no leader also returns `NoQuorum`, but includes a retry
/// delay.
fn was_not_sent(error: &Error) -> bool {
    (error.kind(), error.outcome()) == (ErrorKind::NoQuorum, Outcome::NotApplied) && error.retry_after_ms().is_none()
}

/// Creates a forwarder with its own streams to the other nodes.
pub(super) fn forwarder(shared: &Shared) -> Forwarder {
    Forwarder::with_dialer(Arc::new(MemberDialer {
        dialer: Arc::clone(&shared.dialer),
        view: Arc::clone(&shared.view),
    }))
}

/// Opens the connections over which client requests are forwarded to other cluster members.
struct MemberDialer {
    dialer: Arc<Dialer>,
    view: Arc<ClusterView>,
}

impl Dial for MemberDialer {
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        Box::pin(self.dialer.connect_member(self.view.peer_addresses(node), address, PingFrequency::Frequent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different releases exchange these values, so they must never change.
    #[test]
    fn recipients_keep_their_wire_values() {
        for (recipient, wire) in [
            (Recipient::Replica(Epoch(0)), 0),
            (Recipient::Replica(Epoch(7)), 7),
            (Recipient::Replica(Epoch(0x7fff_ffff_ffff_ffff)), 0x7fff_ffff_ffff_ffff),
            (Recipient::RelayTo(NodeId(0)), 0x8000_0000_0000_0000),
            (Recipient::RelayTo(NodeId(7)), 0x8000_0000_0000_0007),
            (Recipient::RelayTo(NodeId(0x7fff_ffff_ffff_ffff)), 0xffff_ffff_ffff_ffff),
        ] {
            assert_eq!(recipient.encode(), Epoch(wire));
            assert_eq!(Recipient::decode(Epoch(wire)), recipient);
        }
    }
}
