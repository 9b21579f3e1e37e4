//! Forwards calls between servers. Applications don't need this module and should use [`Client`](crate::Client).
//!
//! When a server receives a call for a shard that another node leads, it forwards the call to that node. As in the
//! client, concurrent calls share one batch stream per node, which amortizes messages, wake-ups and system calls. The
//! server decides which node to call and whether to retry: this module never retries or redirects a call.

use std::{
    collections::BTreeMap,
    fmt,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex},
    time::Duration,
};

use kv_core::{
    error::{Error, ErrorKind},
    types::{ClusterId, Epoch, NodeId, ShardId, UserId},
};
use kv_proto::{
    convert::error_from_wire,
    limits::{PEER_KEEPALIVE_INTERVAL, PEER_KEEPALIVE_WAIT},
    v1,
};
use tokio::{runtime::Handle, time::Instant};

use super::{
    convert,
    dial::{
        dialer::{Dialer, Keepalive},
        settings::CONNECT_TIMEOUT_DEFAULT,
    },
    link::{CONGESTED_RETRY_MS, Host, Link, LinkError, PendingOp, ResponseTimeout},
    transport::Dial,
};
use crate::model::poison::lock;

/// Forwards calls to other nodes. It keeps one batch stream per target node, which is opened when there is something to
/// send.
pub struct Forwarder {
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    dialer: AssertUnwindSafe<Arc<dyn Dial>>,
}

impl Default for Forwarder {
    fn default() -> Self {
        Self::with_dialer(Arc::new(Dialer::plain(CONNECT_TIMEOUT_DEFAULT, KEEPALIVE)))
    }
}

impl fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarder").field("links", &self.links).finish_non_exhaustive()
    }
}

impl Forwarder {
    /// Creates a forwarder that opens its connections through the server's own dialer.
    #[doc(hidden)]
    #[must_use]
    pub fn with_dialer(dialer: Arc<dyn Dial>) -> Self {
        Self { links: Mutex::default(), dialer: AssertUnwindSafe(dialer) }
    }

    /// Sends an operation to the node at `address`, which must belong to `cluster`, and waits up to `timeout` for the
    /// response.
    ///
    /// Must be called within a Tokio runtime. Dropping the future cancels the operation if it has not been sent yet.
    ///
    /// # Errors
    /// Returns the node's own error, `NoQuorum` if the node is unreachable, `Timeout` if it doesn't respond in time, or
    /// `Overloaded` if too many operations are queued for it. The outcome is `Unknown` if the operation may have
    /// reached the node.
    pub async fn call(
        &self,
        cluster: ClusterId,
        (node, address): (NodeId, &str),
        (shard, epoch): (ShardId, Epoch),
        operation: v1::op::Operation,
        timeout: Duration,
    ) -> Result<v1::result::Result, Error> {
        self.call_for(UserId::NOBODY, cluster, (node, address), (shard, epoch), operation, (timeout, false)).await
    }

    /// Forwards an operation like [`call`](Self::call), on behalf of `user`. If `ends_at_silence` is set, the call also
    /// times out when the node sends nothing at all for half a second.
    #[doc(hidden)]
    pub async fn call_for(
        &self,
        user: UserId,
        cluster: ClusterId,
        (node, address): (NodeId, &str),
        (shard, epoch): (ShardId, Epoch),
        operation: v1::op::Operation,
        (timeout, ends_at_silence): (Duration, bool),
    ) -> Result<v1::result::Result, Error> {
        let link = self.link(cluster, node, address);
        let now = Instant::now();
        let deadline = now + timeout;
        let response_timeout = ResponseTimeout::new(now, deadline, ends_at_silence);

        match link.call(PendingOp::new(user, shard, epoch, operation, deadline), response_timeout).await {
            Ok(Some(v1::result::Result::Error(detail))) => Err(error_from_wire(detail)),
            Ok(Some(result)) => Ok(result),
            Ok(None) => Err(convert::mismatch()),
            Err(failure) => Err(error(node, failure)),
        }
    }

    /// Closes the streams to all nodes for which `is_member` returns false. A stream with calls in flight is closed
    /// when the last of them finishes. Servers call this when nodes leave the cluster.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut links = lock(&self.links);
        links.retain(|node, _| is_member(*node));
    }

    fn link(&self, cluster: ClusterId, node: NodeId, address: &str) -> Arc<Link> {
        let mut links = lock(&self.links);
        if let Some(link) = links.get(&node).filter(|link| link.address() == address && !link.has_ended()) {
            return Arc::clone(link);
        }
        let dialer = Arc::clone(&self.dialer.0);
        let host = Arc::new(Member(cluster));
        let link =
            Link::open(&Handle::current(), node, address.to_owned(), None, CONNECT_TIMEOUT_DEFAULT, dialer, host);
        let link = Arc::new(link);
        links.insert(node, Arc::clone(&link));
        link
    }
}

/// Keepalive settings for the connections that forward calls to other nodes. They are the same as for peer connections,
/// so that both detect a dead connection equally fast. Otherwise, calls could still be forwarded over a dead connection
/// after a network partition has healed.
const KEEPALIVE: Keepalive = Keepalive { interval: PEER_KEEPALIVE_INTERVAL, timeout: PEER_KEEPALIVE_WAIT };

/// The `Host` for links between nodes. It ignores shard maps, because a node gets its map from its peers rather than
/// over these links.
struct Member(ClusterId);

impl Host for Member {
    fn cluster_and_map_version(&self) -> (ClusterId, u64) {
        // Claim a version that no shard map has, so that the other node never sends its map. Invariant: each request is
        // counted once per cluster, on the node that the client contacted. The other node recognizes forwarded requests
        // by this version.
        (self.0, u64::MAX)
    }

    fn on_map(&self, _map: v1::ShardMap) {}
}

fn error(node: NodeId, failure: LinkError) -> Error {
    match failure {
        LinkError::NotSent(reason) | LinkError::StreamDenied(reason) => {
            Error::not_applied(ErrorKind::NoQuorum, format!("the leader, node {node}, can't be reached: {reason}"))
        }
        LinkError::Broken(reason) => {
            Error::unknown(ErrorKind::NoQuorum, format!("node {node} did not answer: {reason}"))
        }
        LinkError::Denied(reason) => Error::denied(reason.to_string()),
        LinkError::TimedOut | LinkError::Unresponsive { was_sent: true } => {
            Error::unknown(ErrorKind::Timeout, format!("node {node} did not answer in time"))
        }
        LinkError::Unresponsive { was_sent: false } => {
            Error::not_applied(ErrorKind::Timeout, format!("the call could not be sent to node {node} in time"))
        }
        LinkError::Full | LinkError::Congested | LinkError::NewStream => {
            Error::overloaded(format!("too many operations are queued for the leader, node {node}"), CONGESTED_RETRY_MS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::error::Outcome;

    #[test]
    fn only_an_operation_that_was_not_sent_is_not_applied() {
        let outcome_of = |failure| error(NodeId(2), failure).outcome();
        assert_eq!(outcome_of(LinkError::NotSent("refused".into())), Outcome::NotApplied);
        assert_eq!(outcome_of(LinkError::Full), Outcome::NotApplied);
        assert_eq!(outcome_of(LinkError::Congested), Outcome::NotApplied);
        assert_eq!(outcome_of(LinkError::Broken("reset".into())), Outcome::Unknown);
        assert_eq!(outcome_of(LinkError::TimedOut), Outcome::Unknown);
    }

    #[tokio::test]
    async fn an_absent_node_is_not_sent_the_call_and_a_moved_node_gets_it_at_its_new_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let forwarder = Forwarder::default();
        let operation = v1::op::Operation::Get(v1::GetRequest::default());
        let asked = forwarder.call(
            ClusterId(1),
            (NodeId(2), &address),
            (ShardId(1), Epoch(1)),
            operation,
            Duration::from_mins(1),
        );
        let refused = asked.await.unwrap_err();
        assert_eq!((refused.kind(), refused.outcome()), (ErrorKind::NoQuorum, Outcome::NotApplied));
        let first = forwarder.link(ClusterId(1), NodeId(2), &address);
        assert!(Arc::ptr_eq(&first, &forwarder.link(ClusterId(1), NodeId(2), &address)));
        assert_eq!(forwarder.link(ClusterId(1), NodeId(2), "127.0.0.1:1").address(), "127.0.0.1:1");
        forwarder.retain(|node| node != NodeId(2));
        assert!(
            !Arc::ptr_eq(&first, &forwarder.link(ClusterId(1), NodeId(2), &address)),
            "the node left, and came back"
        );
    }
}
