//! Keeps the planner from splitting a shard whose data would stay together.
//!
//! Keys with one hash tag have one position, and no cut parts them. A split of such a shard copies gigabytes, leaves an
//! empty shard that nothing removes, and the large one is due again. So the leader of an oversized shard first has the
//! checkpoint thread sum the slices of its arc. The shard is *divisible* if a cut between two of them leaves a quarter of
//! the size for splits on each side. It may take up to four splits to get to that cut.

use std::collections::BTreeMap;

use crate::{
    checkpoint::job::{CheckpointJob, SliceSizes},
    membership::planner::ShardSize,
    model::types::{LogIndex, ReplicaId, ShardId},
    node::replicas::Replicas,
    replica::Replica,
    turn::io::Output,
};

/// Each side of a divisible shard holds one part in so many of `split_bytes`. A shard that is not divisible is measured
/// again when it has grown by the same share.
const SPLIT_BYTES_DIVISOR: u64 = 4;

/// The measurements of the oversized shards that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Divisibility(BTreeMap<ReplicaId, Measurement>);

#[derive(Clone, Copy, Debug, Default)]
struct Measurement {
    /// The confirmed checkpoint and the size for splits with which the last job began.
    basis: Option<(LogIndex, u64)>,
    is_running: bool,
    slices: Option<SliceSizes>,
}

impl Divisibility {
    /// The size of a shard that this node leads, for the planner. It has no arc while the shard must not be split.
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

        // Sums that were taken before a split say nothing about the present arc.
        measurement.slices.take_if(|slices| Some(slices.arc) != size.arc);
        let enough_bytes = split_bytes / SPLIT_BYTES_DIVISOR;
        if measurement.slices.is_some_and(|slices| slices.can_be_split(enough_bytes)) {
            return size;
        }

        // The confirmed checkpoint may be far smaller than the newest one. To read it again would show nothing new.
        let basis = leader.confirmed_index().map(|confirmed| (confirmed, split_bytes));
        let is_new = basis.is_some() && basis != measurement.basis;
        if is_new && !measurement.is_running && measurement.is_outdated(size, split_bytes) {
            measurement.basis = basis;
            measurement.is_running = true;
            let job = CheckpointJob::SumSlices { shard: leader.shard(), replica: leader.id(), enough_bytes };
            outputs.push(Output::Checkpoint(Box::new(job)));
        }

        // The planner splits no shard whose size comes without an arc.
        ShardSize { arc: None, ..size }
    }

    /// Takes the checkpoint thread's sums. Without any, the next report requests them again.
    pub(crate) fn record_sums(&mut self, replica: ReplicaId, slices: Option<SliceSizes>) {
        if let Some(measurement) = self.0.get_mut(&replica) {
            *measurement = Measurement { basis: slices.and(measurement.basis), is_running: false, slices };
        }
    }

    /// Forgets the shards that are gone or not oversized.
    pub(super) fn forget_outdated(&mut self, replicas: &Replicas, split_bytes: u64) {
        self.0.retain(|id, measurement| {
            let still_counts = |replica: &Replica| replica.id() == *id && is_oversized(replica.size(), split_bytes);
            measurement.is_running || replicas.iter().any(still_counts)
        });
    }

    /// The oversized shards that this node leads and that splits would not part.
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
    /// Whether there are no sums, the shard has grown since, or they were taken for another size for splits.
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
