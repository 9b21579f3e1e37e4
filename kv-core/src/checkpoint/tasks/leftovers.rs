//! Searches a replica's tree for leftover records: those of split children that serve by themselves.

use bytes::Bytes;

use super::context::WorkerContext;
use crate::{
    checkpoint::{
        chain::tree::TreeScan,
        job::CheckpointEvent,
        step::{Progress, Slice, StepReport},
    },
    model::types::{ReplicaId, ShardId},
    state::record::StateHeader,
    storage::disk::{StateStore, StoreError},
};

/// Leftover records in one report: one entry discards them.
const LEFTOVERS_MAX: usize = 1_024;

/// Bytes of their keys past which a report ends.
const LEFTOVERS_BYTES_MAX: usize = 64 * 1024;

/// Number of records that are read from the tree in one call. Values may have 1 MiB each, and are all returned at once.
const RANGE_RECORDS: usize = 16;

/// Looks through a replica's tree for records of split children.
///
/// The search sums all records, and ends only if the sum is that of the checkpoint. A leftover record that a damaged
/// tree lacks would else stay in the files for ever. A tree of files needs no sum, since each of its reads is verified.
pub(crate) struct LeftoverTask {
    shard: ShardId,
    replica: ReplicaId,
    /// As much of the state's header as says what is a leftover record.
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

    /// Reports the records found so far. The search is to go on behind them.
    pub(crate) fn put_off(&self) -> CheckpointEvent {
        let (shard, replica, next) = (self.shard, self.replica, Some(self.from.clone()));
        CheckpointEvent::Leftovers { shard, replica, keys: self.keys.clone(), next }
    }

    pub(crate) fn step<F, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, StoreError> {
        let mut slice: Slice = cx.slice();
        // A tree that is being made anew lacks records.
        let Some(known) = cx.replicas.get_mut(&self.replica).filter(|known| known.is_loaded) else {
            return Err(StoreError("the key index is being proven".to_owned()));
        };
        let scan = cx.searches.entry(self.replica).or_insert_with(TreeScan::new);
        if scan.position() != self.from {
            *scan = TreeScan::new();
        }
        let mut is_end = false;
        while !slice.is_full() && !is_end && self.keys.len() < LEFTOVERS_MAX && self.bytes < LEFTOVERS_BYTES_MAX {
            let read = scan.read(&cx.store, self.replica, &mut slice, RANGE_RECORDS, |key| {
                if self.header.is_leftover(key) {
                    self.bytes += key.len();
                    self.keys.push(Bytes::copy_from_slice(key));
                }
            });
            if let (Err(error), Some(_)) = (&read, cx.store.file_trees()) {
                known.is_loaded = false;
                let (shard, replica, reason) = (self.shard, self.replica, error.to_string());
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
            is_end = read?;
            scan.sessions.clear();
            scan.resident.clear();
            self.from = Bytes::copy_from_slice(scan.position());
        }
        slice.report(step);
        if !is_end && self.keys.len() < LEFTOVERS_MAX && self.bytes < LEFTOVERS_BYTES_MAX {
            return Ok(Progress::More);
        }
        let (shard, replica, keys) = (self.shard, self.replica, std::mem::take(&mut self.keys));
        let proof = if is_end && cx.store.file_trees().is_none() { scan.prove(known) } else { Ok(is_end) };
        let is_proven = proof.unwrap_or_else(|error| {
            known.is_loaded = false;
            step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason: error.to_string() });
            false
        });
        if is_proven {
            cx.searches.remove(&replica);
        }
        let next = (!is_proven).then(|| self.from.clone());
        step.events.push(CheckpointEvent::Leftovers { shard, replica, keys, next });
        Ok(Progress::Done)
    }
}
