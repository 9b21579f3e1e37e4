//! *Listed* nodes: all have one command line with a list of addresses, and a node's id is its place there.
//!
//! Such a node can't tell from its empty directory whether its cluster is new or has lost this disk. It runs the founding
//! protocol, and joins instead if a member refuses it. Members that are not listed can't refuse it, but they keep
//! greeting its address.
//!
//! Invariant: a node that knows of a cluster binds to nobody, makes no record, and adopts only that cluster's. So a second
//! cluster needs all listed nodes to be empty, without `--cluster-id`, and out of reach of all other members.

use crate::model::types::ClusterId;

/// Time for which a node waits for greetings. A member takes up to four seconds to notice that its connection is dead.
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

    /// Why it founds no cluster, if it knows of one.
    pub(super) fn wait_reason(&self) -> Option<String> {
        let cluster = self.known_cluster?;
        Some(format!(
            "waiting for a member of cluster {cluster} among --peers. If all of these are empty, start this node \
             on a new directory, with only another member in --peers; to found a new cluster, stop the old one's \
             nodes, and restart without --cluster-id"
        ))
    }
}
