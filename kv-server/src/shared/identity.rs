//! The identity of this node, and the cluster to which it belongs.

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

/// The cluster, once it is founded.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// Its id.
    pub(crate) id: ClusterId,
    /// The founding record.
    pub(crate) record: BootstrapRecord,
    /// If this node joined after the founding: the version of the map that admitted it.
    pub(crate) admitted: Option<MapVersion>,
}

/// The identity that a node presents to others. A node that joins or founds a cluster learns most of it while it runs.
pub(crate) struct NodeIdentity {
    node: AtomicU64,
    span: tracing::Span,
    /// The level of this build.
    pub(crate) level: Level,
    /// Whether it was started with `--peers`.
    pub(crate) has_peer_list: bool,
    /// The cluster that `--cluster-id` names.
    wanted_cluster: Option<ClusterId>,
    /// It may change until the cluster is founded.
    incarnation: Mutex<Incarnation>,
    cluster: OnceLock<Cluster>,
    bootstrapped: CancellationToken,
}

impl NodeIdentity {
    /// A node without a cluster. It has no id yet if it is to join one.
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

    /// The node's id; 0 until the cluster has admitted a node that joins.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.node.load(Ordering::Relaxed))
    }

    /// Sets the id that the cluster has given to this node.
    pub(crate) fn set_node(&self, node: NodeId) {
        self.node.store(node.0, Ordering::Relaxed);
        self.span.record("id", node.0);
    }

    /// The span of all log messages of this node. It tells the nodes of one process apart.
    pub(crate) fn span(&self) -> tracing::Span {
        self.span.clone()
    }

    /// The incarnation of the data directory.
    pub(crate) fn incarnation(&self) -> Incarnation {
        *lock(&self.incarnation)
    }

    /// Sets the incarnation of the data directory.
    pub(crate) fn set_incarnation(&self, incarnation: Incarnation) {
        *lock(&self.incarnation) = incarnation;
    }

    /// Notes that the node belongs to a cluster, from now or from an earlier run.
    pub(crate) fn set_cluster(&self, cluster: Cluster) {
        if self.cluster.set(cluster).is_ok() {
            self.bootstrapped.cancel();
        }
    }

    /// The cluster's id; zero if it is not founded.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.cluster.get().map(|cluster| cluster.id).unwrap_or_default()
    }

    /// The only cluster that the node may ask to admit it.
    pub(crate) fn required_cluster(&self) -> Option<ClusterId> {
        self.cluster.get().map(|cluster| cluster.id).or(self.wanted_cluster)
    }

    /// Whether it was started with `--peers`, and belongs to no cluster yet.
    pub(crate) fn is_listed_without_cluster(&self) -> bool {
        self.has_peer_list && self.cluster.get().is_none()
    }

    /// The cluster, once it is founded.
    pub(crate) fn cluster(&self) -> Option<&Cluster> {
        self.cluster.get()
    }

    /// Waits until the node belongs to a cluster.
    pub(crate) async fn until_bootstrapped(&self) {
        self.bootstrapped.cancelled().await;
    }
}
