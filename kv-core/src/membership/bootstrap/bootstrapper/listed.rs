//! Bootstrap rules for *listed* nodes, which all share one command line with a list of addresses. A node's id is its
//! position in that list.
//!
//! A listed node with an empty data directory can't tell whether the cluster is new or its own disk was lost. It runs
//! the bootstrap protocol, and switches to joining if a member rejects it. Members that are not in the list can't
//! reject it, but they keep sending handshakes to its address.
//!
//! Invariant: a node that knows of an existing cluster doesn't bind to anyone, doesn't create a bootstrap record, and
//! adopts only that cluster's record. A second cluster can therefore form only if all listed nodes are empty, run
//! without `--cluster-id`, and are unreachable from all other members.

use crate::model::types::ClusterId;

/// How long a node started with `--peers` waits for handshakes from an existing cluster before it may bootstrap a new
/// one. A member of that cluster can take up to four seconds to notice that its old connection to the node is dead.
const LISTEN_MICROS: u64 = 5_000_000;

#[derive(Clone, Debug)]
pub(super) struct ListedNodeState {
    ticks_left: u64,
    known_cluster: Option<ClusterId>,
}

impl ListedNodeState {
    pub(super) fn new(known_cluster: Option<ClusterId>, tick_micros: u64) -> Self {
        Self { ticks_left: LISTEN_MICROS.div_ceil(tick_micros.max(1)), known_cluster }
    }

    pub(super) fn tick(&mut self) {
        self.ticks_left = self.ticks_left.saturating_sub(1);
    }

    pub(super) fn record_handshake(&mut self, cluster: ClusterId) {
        self.known_cluster.get_or_insert(cluster);
    }

    pub(super) fn may_bootstrap(&self) -> bool {
        self.known_cluster.is_none() && self.ticks_left == 0
    }

    pub(super) fn may_adopt(&self, cluster: ClusterId) -> bool {
        self.known_cluster.is_none_or(|known| known == cluster)
    }

    pub(super) fn knows_cluster(&self) -> bool {
        self.known_cluster.is_some()
    }

    /// Returns a message that explains why the node won't bootstrap a new cluster, or `None` if it doesn't know of an
    /// existing one.
    pub(super) fn wait_reason(&self) -> Option<String> {
        let cluster = self.known_cluster?;
        Some(format!(
            "waiting for a member of cluster {cluster} among --peers. If all of these are empty, start this node on \
             a new directory, with only another member in --peers; to bootstrap a new cluster, stop the old one's \
             nodes, and restart without --cluster-id"
        ))
    }
}
