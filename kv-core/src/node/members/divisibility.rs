//! Prevents the planner from splitting a shard whose data would all end up on one side.
//!
//! Keys with the same hash tag have the same ring position, so no split can separate them. Splitting a shard that is
//! dominated by one tag would copy gigabytes, leave an empty shard that is never removed, and leave the large shard due
//! for another split. The leader of an oversized shard therefore first has the checkpoint thread measure the size of
//! each slice of its arc (its range of the hash ring). The shard is *divisible* if some slice boundary has at least a
//! quarter of the split threshold on each side. It may take up to four splits to reach that boundary.

use std::collections::BTreeMap;

use crate::{
    checkpoint::job::{CheckpointJob, SliceSizes},
    membership::planner::ShardSize,
    model::types::{LogIndex, ReplicaId, ShardId},
    node::replicas::Replicas,
    replica::Replica,
    turn::io::Output,
};

/// A shard is only worth splitting if each side would hold at least `1 / SPLIT_BYTES_DIVISOR` of the split threshold. A
/// shard that fails this test is measured again once its size has grown by the same fraction.
const SPLIT_BYTES_DIVISOR: u64 = 4;

/// Tracks whether each oversized shard that this node leads is worth splitting, based on how its data is distributed
/// over its hash range.
#[derive(Debug, Default)]
pub(crate) struct Divisibility(BTreeMap<ReplicaId, Measurement>);

#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    /// The inputs of the last job that measured the shard's data distribution: the log index of the confirmed
    /// checkpoint, and the split threshold in bytes.
    basis: Option<(LogIndex, u64)>,
    is_running: bool,
    slices: Option<SliceSizes>,
}

impl Divisibility {
    /// Returns the size to report to the split planner for a shard that this node leads. Starts measuring how the
    /// shard's data is distributed, if necessary.
    ///
    /// An oversized shard should only be split once a measurement shows that a split would divide its data. Until then,
    /// the result omits the shard's hash range (`arc`), which keeps the planner from splitting it.
    pub(super) fn size_to_report(
        &mut self,
        leader: &Replica,
        split_bytes: u64,
        outputs: &mut Vec<Output>,
    ) -> ShardSize {
        let size = leader.size();
        if !is_oversized(size, split_bytes) {
            return size;
        }

        let measurement = self.0.entry(leader.id()).or_default();

        // Discard measurements taken before a split, because they don't describe the current arc.
        measurement.slices.take_if(|slices| Some(slices.arc) != size.arc);
        let enough_bytes = split_bytes / SPLIT_BYTES_DIVISOR;
        if measurement.slices.is_some_and(|slices| slices.can_be_split(enough_bytes)) {
            return size;
        }

        // The confirmed checkpoint may be much smaller than the newest one. Measuring the same checkpoint again would
        // give the same result.
        let basis = leader.confirmed_index().map(|confirmed| (confirmed, split_bytes));
        let is_new = basis.is_some() && basis != measurement.basis;
        if is_new && !measurement.is_running && measurement.is_outdated(size, split_bytes) {
            measurement.basis = basis;
            measurement.is_running = true;
            let job = CheckpointJob::SumSlices { shard: leader.shard(), replica: leader.id(), enough_bytes };
            outputs.push(Output::Checkpoint(Box::new(job)));
        }

        // The planner never splits a shard whose size is reported without an arc.
        ShardSize { arc: None, ..size }
    }

    /// Records how much data the checkpoint thread found in each slice of the replica's hash range. If `slices` is
    /// `None`, the measurement is requested again with the next size report.
    pub(crate) fn record_sums(&mut self, replica: ReplicaId, slices: Option<SliceSizes>) {
        if let Some(measurement) = self.0.get_mut(&replica) {
            *measurement = Measurement { basis: slices.and(measurement.basis), is_running: false, slices };
        }
    }

    /// Drops the data distribution measurements of shards that were removed or are no longer oversized, except those
    /// that are still being measured.
    pub(super) fn remove_outdated(&mut self, replicas: &Replicas, split_bytes: u64) {
        self.0.retain(|id, measurement| {
            let still_counts = |replica: &Replica| replica.id() == *id && is_oversized(replica.size(), split_bytes);
            measurement.is_running || replicas.iter().any(still_counts)
        });
    }

    /// Returns the oversized shards that this node leads and that aren't worth splitting, because almost all of their
    /// data would end up on one side.
    pub(crate) fn indivisible(&self, replicas: &Replicas, split_bytes: u64) -> Vec<ShardId> {
        let is_indivisible = |replica: &&Replica| {
            let measurement = self.0.get(&replica.id()).filter(|it| !it.is_outdated(replica.size(), split_bytes));
            measurement
                .and_then(|it| it.slices)
                .is_some_and(|slices| !slices.can_be_split(split_bytes / SPLIT_BYTES_DIVISOR))
        };
        replicas.iter().filter(|replica| replica.leads()).filter(is_indivisible).map(Replica::shard).collect()
    }
}

impl Measurement {
    /// Checks whether the shard's data distribution must be measured again, because there is no result yet, the shard
    /// has grown by a quarter, or the split threshold has changed.
    fn is_outdated(&self, size: ShardSize, split_bytes: u64) -> bool {
        let Some(slices) = self.slices else { return true };
        let measured_bytes = slices.total_bytes();
        size.bytes >= measured_bytes + measured_bytes / SPLIT_BYTES_DIVISOR
            || self.basis.is_none_or(|(_, of)| of != split_bytes)
    }
}

fn is_oversized(size: ShardSize, split_bytes: u64) -> bool {
    split_bytes > 0 && size.bytes > split_bytes && size.arc.is_some()
}
