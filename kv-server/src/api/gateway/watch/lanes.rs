//! The streams (*lanes*) that carry watch long polls to other nodes.
//!
//! A poll stays outstanding for seconds, and a stream allows only [`OUTSTANDING_MAX`] outstanding operations. Polls
//! therefore never share a stream with ordinary calls, and a node opens more streams as the number of polls grows. Each
//! stream has its own connection.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use kv_client::forward::Forwarder;
use kv_core::{error::Error, shard_map::CheckedMap, types::NodeId};
use kv_proto::limits::OUTSTANDING_MAX;

use crate::support::locks::lock;

/// Maximum number of a node's watch long polls that may share one stream to another node. This is slightly below the
/// stream's in-flight limit, because polls that this node has abandoned may still be pending on the remote node.
const LANE_POLLS_MAX: usize = OUTSTANDING_MAX - 24;
/// Maximum number of watch poll streams to one node. Additional polls fail as overloaded, and their watches try other
/// replicas.
const LANES_MAX: usize = 64;

/// The forwarders that carry watch long polls, pooled per remote node. Each poll in flight holds an `Arc` to its
/// forwarder, so the reference count measures the forwarder's load.
#[derive(Default)]
pub(super) struct Lanes(Mutex<BTreeMap<NodeId, Vec<Arc<Forwarder>>>>);

impl Lanes {
    /// Returns a forwarder to `node` with capacity for another poll, creating one with `open` if necessary. The caller
    /// must hold the forwarder until the poll finishes.
    pub(super) fn forwarder_for(
        &self,
        node: NodeId,
        open: impl FnOnce() -> Forwarder,
    ) -> Result<Arc<Forwarder>, Error> {
        let mut nodes = lock(&self.0);
        let lanes = nodes.entry(node).or_default();
        let polls = |lane: &Arc<Forwarder>| Arc::strong_count(lane) - 1;
        // Keep an idle last lane while the previous one is at least half full, to avoid constantly closing and
        // reopening it.
        while matches!(&lanes[..], [.., before, last] if polls(last) == 0 && polls(before) < LANE_POLLS_MAX / 2) {
            lanes.pop();
        }
        if let Some(lane) = lanes.iter().find(|lane| polls(lane) < LANE_POLLS_MAX) {
            return Ok(Arc::clone(lane));
        }
        if lanes.len() >= LANES_MAX {
            return Err(Error::overloaded(
                format!("too many of this node's watches are waiting at node {node}"),
                1_000,
            ));
        }
        let lane = Arc::new(open());
        lanes.push(Arc::clone(&lane));
        Ok(lane)
    }

    /// Closes the streams to nodes that are no longer in the cluster.
    pub(super) fn retain(&self, map: &CheckedMap) {
        lock(&self.0).retain(|node, _| map.node(*node).is_some());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_grow_with_the_polls_up_to_their_limit_and_shrink_again() {
        let lanes = Lanes::default();
        let poll = || lanes.forwarder_for(NodeId(2), Forwarder::default);
        let count = || lanes.0.lock().unwrap()[&NodeId(2)].len();
        let mut polls: Vec<_> = (0..=LANE_POLLS_MAX).map(|_| poll().unwrap()).collect();
        assert_eq!(count(), 2);
        polls.extend(std::iter::from_fn(|| poll().ok()));
        assert_eq!((polls.len(), count()), (LANES_MAX * LANE_POLLS_MAX, LANES_MAX));
        polls.truncate(10);
        assert!(Arc::ptr_eq(&poll().unwrap(), &polls[0]));
        assert_eq!(count(), 1);
    }
}
