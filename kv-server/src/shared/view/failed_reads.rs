//! Tracks which nodes recently failed a read that any replica may serve.
//!
//! A replica that is partitioned from its leader may still respond to this node's pings, but it can't serve
//! bounded-staleness reads. There is at most one entry per node.

use std::{collections::BTreeMap, sync::Mutex};

use kv_core::types::{NodeId, Time};

use crate::support::locks::lock;

/// How long other replicas are preferred over a node that failed a read, in microseconds. The client library uses the
/// same value. It must be much longer than the one second that a read can spend waiting at such a node.
const AVOIDED_MICROS: u64 = 5_000_000;

/// The nodes that recently failed a read, each with the time until which it is avoided.
#[derive(Debug, Default)]
pub(crate) struct FailedReads(Mutex<BTreeMap<NodeId, Time>>);

impl FailedReads {
    /// Records that `node` failed a read.
    pub(crate) fn record(&self, node: NodeId, now: Time) {
        let mut avoided = lock(&self.0);
        avoided.retain(|_, until| now < *until);
        avoided.insert(node, now.plus_micros(AVOIDED_MICROS));
    }

    /// Returns whether other replicas should be tried before `node`, because it recently failed a read.
    pub(crate) fn is_avoided(&self, node: NodeId, now: Time) -> bool {
        lock(&self.0).get(&node).is_some_and(|until| now < *until)
    }
}
