//! Tracks how recent each node's advance copy of a split's child shard is.
//!
//! The shard map only says that a node finished a copy at some time. The node may have restarted and lost the copy
//! since, or the parent may have received many more writes. So the nodes of a split also send each other the state of
//! their copies every few ticks, and a report that isn't renewed expires.
//!
//! Invariant: reports only affect when nodes copy and when the leader proposes the cut. A wrong or missing report can
//! lengthen a split, but can't change the child's state.

use std::collections::BTreeMap;

use crate::model::{
    shard_map::Split,
    types::{LogIndex, NodeId, ShardId},
};

/// Number of ticks after which a report expires. A node sends several reports in this time.
const REPORT_TICKS: u64 = 8;

/// The latest report of each node, including this one, keyed by child shard and node.
#[derive(Debug, Default)]
pub(super) struct CopyReports(BTreeMap<(ShardId, NodeId), CopyReport>);

#[derive(Debug)]
struct CopyReport {
    /// The log index of the parent's checkpoint that the copy has reached.
    index: LogIndex,
    ticks_left: u64,
}

impl CopyReports {
    /// Records that the advance copy of `child` on `node` has reached the parent's checkpoint at `index`.
    pub(super) fn record(&mut self, child: ShardId, node: NodeId, index: LogIndex) {
        self.0.insert((child, node), CopyReport { index, ticks_left: REPORT_TICKS });
    }

    /// Discards the reports that have expired.
    pub(super) fn tick(&mut self) {
        self.0.retain(|_, report| {
            report.ticks_left -= 1;
            report.ticks_left > 0
        });
    }

    /// Returns whether a quorum of the child's nodes has an advance copy, however old.
    pub(super) fn has_quorum(&self, split: &Split) -> bool {
        self.has_quorum_at(LogIndex(0), split)
    }

    /// Returns whether a quorum of the child's nodes has copied the parent's checkpoint at `index`, or a later one.
    pub(super) fn has_quorum_at(&self, index: LogIndex, split: &Split) -> bool {
        let reports = split.replicas.iter().filter_map(|place| self.0.get(&(split.child, place.node)));
        let current = reports.filter(|report| report.index >= index).count();
        2 * current > split.replicas.len()
    }
}
