//! Scans a replica's tree for leftover records, which belong to split children that now serve independently.

use bytes::Bytes;

use super::context::WorkerContext;
use crate::{
    checkpoint::{
        job::CheckpointEvent,
        step::{Progress, STEP_BYTES_MAX, StepReport},
    },
    model::types::{ReplicaId, ShardId},
    state::record::StateHeader,
    storage::disk::{Span, StoreError},
};

/// Maximum number of keys in one `Leftovers` event. The event reports records that remain in a parent shard after a
/// split, and a single Raft log entry deletes all of them.
const LEFTOVERS_MAX: usize = 1_024;

/// Limit on the total size of the keys in one `Leftovers` event, which reports records that a shard split left behind.
/// The event is emitted once it reaches this many bytes.
const LEFTOVERS_BYTES_MAX: usize = 64 * 1024;

/// A task that scans a replica's key index for leftover records of split children.
pub(crate) struct LeftoverTask {
    shard: ShardId,
    replica: ReplicaId,
    /// The shard metadata that the scan uses to recognize records that now belong to a split-off child shard.
    header: Box<StateHeader>,
    from: Bytes,
    keys: Vec<Bytes>,
    bytes: usize,
}

impl LeftoverTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, header: Box<StateHeader>, from: Bytes) -> Self {
        Self { shard, replica, header, from, keys: Vec::new(), bytes: 0 }
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns a `Leftovers` event for an unfinished scan, with the keys found so far and the key at which to resume.
    pub(crate) fn partial_report(&self) -> CheckpointEvent {
        let next = Some(self.from.clone());
        CheckpointEvent::Leftovers { shard: self.shard, replica: self.replica, keys: self.keys.clone(), next }
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, StoreError> {
        let mut budget = cx.step_budget();
        // A tree that is being rebuilt is missing records.
        let Some(known) = cx.replicas.get_mut(&self.replica).filter(|known| known.is_loaded) else {
            return Err(StoreError("the key index is being proven".to_owned()));
        };

        let shard = self.shard;
        let replica = self.replica;
        let count_max = budget.records_left();
        let span = Span {
            from: &self.from,
            to: &[u8::MAX],
            reverse: false,
            count_max,
            bytes_max: STEP_BYTES_MAX,
            shares_buffers: false,
            changed_after: None,
        };
        let records = cx.store.scan(replica, &span).inspect_err(|error| {
            known.is_loaded = false;
            step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason: error.to_string() });
        })?;

        for (key, value) in records {
            budget.count(&key, Some(&value));
            // Appending a zero byte gives the smallest key greater than this one.
            self.from = [&key[..], &[0]].concat().into();
            if self.header.is_leftover(&key) {
                self.bytes += key.len();
                self.keys.push(key);
            }
            if self.keys.len() >= LEFTOVERS_MAX || self.bytes >= LEFTOVERS_BYTES_MAX {
                step.events.push(self.partial_report());
                return Ok(Progress::Done);
            }
        }

        // If the scan didn't use up the budget, it reached the end of the tree.
        budget.report(step);
        if budget.is_full() {
            return Ok(Progress::More);
        }
        step.events.push(CheckpointEvent::Leftovers {
            shard,
            replica,
            keys: std::mem::take(&mut self.keys),
            next: None,
        });
        Ok(Progress::Done)
    }
}
