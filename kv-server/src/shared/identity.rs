//! The identity of this node and of the cluster it belongs to.

use std::sync::{
    Mutex, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use kv_core::{
    bootstrap::BootstrapRecord,
    level::Level,
    types::{ClusterId, Incarnation, MapVersion, NodeId},
};
use tokio_util::sync::CancellationToken;

use crate::{config::Config, support::locks::lock};

/// The bootstrapped cluster that a node belongs to.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The cluster's unique id, which peers compare in their handshakes.
    pub(crate) id: ClusterId,
    /// The record created when the cluster was bootstrapped, which lists its initial members.
    pub(crate) record: BootstrapRecord,
    /// The version of the shard map that admitted this node, or `None` if the node is an initial member.
    pub(crate) admitted: Option<MapVersion>,
}

/// The identity that a node presents to its peers. A node that joins or bootstraps a cluster only learns most of it
/// after startup.
pub(crate) struct NodeIdentity {
    node: AtomicU64,
    span: tracing::Span,
    /// The highest feature level that this build supports.
    pub(crate) level: Level,
    /// Whether the node was started with `--peers`.
    pub(crate) has_peer_list: bool,
    /// The cluster id given with `--cluster-id`, if any.
    wanted_cluster: Option<ClusterId>,
    /// The incarnation (random id) of the data directory. It can change until the cluster is bootstrapped.
    incarnation: Mutex<Incarnation>,
    cluster: OnceLock<Cluster>,
    bootstrapped: CancellationToken,
}

impl NodeIdentity {
    /// Creates the identity of a node that has no cluster yet. `node` is `None` if the node will get its id by joining
    /// a cluster.
    pub(super) fn new(node: Option<NodeId>, config: &Config) -> Self {
        let identity = Self {
            node: AtomicU64::new(0),
            span: tracing::error_span!("node", id = tracing::field::Empty),
            level: config.settings.level,
            has_peer_list: !config.peers.is_empty(),
            wanted_cluster: config.cluster_id,
            incarnation: Mutex::default(),
            cluster: OnceLock::new(),
            bootstrapped: CancellationToken::new(),
        };
        if let Some(node) = node {
            identity.set_node(node);
        }
        identity
    }

    /// Returns the node's id, or 0 if the node is joining a cluster and has not been admitted yet.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.node.load(Ordering::Relaxed))
    }

    /// Sets the id that the cluster assigned to this node.
    pub(crate) fn set_node(&self, node: NodeId) {
        self.node.store(node.0, Ordering::Relaxed);
        self.span.record("id", node.0);
    }

    /// Returns the tracing span for this node's log messages, which distinguishes nodes that share a process.
    pub(crate) fn span(&self) -> tracing::Span {
        self.span.clone()
    }

    /// Returns the incarnation (random id) of the data directory.
    pub(crate) fn incarnation(&self) -> Incarnation {
        *lock(&self.incarnation)
    }

    /// Sets the incarnation (random id) of the data directory.
    pub(crate) fn set_incarnation(&self, incarnation: Incarnation) {
        *lock(&self.incarnation) = incarnation;
    }

    /// Records the cluster that the node belongs to, whether it just became a member or already was one before a
    /// restart. Only the first call has an effect.
    pub(crate) fn set_cluster(&self, cluster: Cluster) {
        if self.cluster.set(cluster).is_ok() {
            self.bootstrapped.cancel();
        }
    }

    /// Returns the cluster's id, or zero before bootstrap.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.cluster.get().map_or_default(|cluster| cluster.id)
    }

    /// Returns the id of the cluster that this node's join requests are restricted to, if any. This is the cluster that
    /// the node already belongs to, or else the one named by `--cluster-id`.
    pub(crate) fn required_cluster(&self) -> Option<ClusterId> {
        self.cluster.get().map(|cluster| cluster.id).or(self.wanted_cluster)
    }

    /// Returns whether the node was started with `--peers` and doesn't belong to a cluster yet.
    pub(crate) fn is_listed_without_cluster(&self) -> bool {
        self.has_peer_list && self.cluster.get().is_none()
    }

    /// Returns the node's cluster, or `None` before bootstrap.
    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        self.cluster.get()
    }

    /// Waits until the node belongs to a cluster.
    pub(crate) async fn until_bootstrapped(&self) {
        self.bootstrapped.cancelled().await;
    }
}
