//! Entries that a leader keeps for replicas to which it sends a snapshot.
//!
//! Such a replica needs the entries behind the snapshot next. If the leader gave them up meanwhile, it would have to
//! send another snapshot, and under steady writes the replica might never catch up.

use std::collections::BTreeMap;

use crate::{
    model::types::{LogIndex, ReplicaId},
    replica::consensus::Consensus,
};

/// For each such replica, the index above which the log is kept.
#[derive(Debug, Default)]
pub(crate) struct RetainedLogs(BTreeMap<ReplicaId, Retained>);

#[derive(Debug)]
struct Retained {
    index: LogIndex,
    ticks_left: u64,
}

impl RetainedLogs {
    /// Keeps the log above an index for a replica, for at most so many ticks.
    pub(crate) fn keep_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        self.0.insert(replica, Retained { index, ticks_left: ticks });
    }

    /// Keeps nothing for a replica whose snapshot did not arrive.
    pub(crate) fn release(&mut self, replica: ReplicaId) {
        self.0.remove(&replica);
    }

    /// Keeps nothing for replicas that have caught up, nor at a replica that does not lead.
    pub(crate) fn release_caught_up(&mut self, consensus: &Consensus) {
        let is_behind =
            |replica: ReplicaId, index: LogIndex| consensus.matched(replica).is_some_and(|matched| matched < index);
        self.0.retain(|replica, retained| consensus.leads() && is_behind(*replica, retained.index));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn lowest(&self) -> Option<LogIndex> {
        self.0.values().map(|retained| retained.index).min()
    }

    pub(super) fn tick(&mut self) {
        self.0.retain(|_, Retained { ticks_left, .. }| {
            *ticks_left = ticks_left.saturating_sub(1);
            point!(LogKeptLongEnough if *ticks_left == 0);
            *ticks_left > 0
        });
    }
}
