//! Sums the hashes and sizes of a split child's records in the parent, for the log entry that
//! [drops](crate::state::record::dropped) them.
//!
//! Every replica subtracts this sum from its digest without checking it, so a wrong sum would leave no replica whose
//! files match their digest. The sum is therefore computed by reading the whole confirmed checkpoint, and is used only
//! if that read reproduces the digest. Using the child's own digest would be cheaper, but the child's last deltas were
//! never checked against anything.

use super::{confirmed_reader::ConfirmedReader, context::WorkerContext};
use crate::{
    checkpoint::{
        job::CheckpointEvent,
        step::{CorruptFile, Progress, StepReport},
    },
    model::{
        shard_map::DroppedChild,
        types::{LogIndex, ReplicaId, ShardId},
    },
    state::record::{data_bytes, digest::RecordSum, dropped::is_of_any, is_deletion_row},
};

pub(crate) struct ChildSumTask {
    shard: ShardId,
    pub(crate) replica: ReplicaId,
    child: ShardId,
    reading: Option<SumProgress>,
    result: Option<DroppedChild>,
}

struct SumProgress {
    reader: ConfirmedReader,
    sum: RecordSum,
    /// The number and total size of the split-off child shard's records that were read so far.
    child: DroppedChild,
}

impl ChildSumTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, child: ShardId) -> Self {
        Self { shard, replica, child, reading: None, result: None }
    }

    /// Returns the log index of the checkpoint that the task is reading. Compaction must leave that checkpoint's files
    /// alone.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        self.reading.as_ref()?.reader.pin()
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Progress {
        let shard = self.shard;
        let replica = self.replica;
        match self.read(cx, step) {
            Ok(Progress::More) => return Progress::More,
            Ok(Progress::Done) => {}
            Err(CorruptFile(reason)) => {
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
        }
        step.events.push(CheckpointEvent::ChildSummed { replica, child: self.result });
        Progress::Done
    }

    fn read(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, CorruptFile> {
        // The first step opens the checkpoint. Start over if a load or compaction has since replaced its files.
        let Some(SumProgress { reader, sum, child }) = self.reading.as_mut().filter(|it| it.reader.is_current(cx))
        else {
            let Some((reader, header)) = ConfirmedReader::open(self.replica, cx)? else { return Ok(Progress::Done) };

            // There is no result if the confirmed checkpoint predates the split, or if the split is already settled,
            // meaning that the child serves independently.
            let kept = header.offshoots.iter().find(|kept| kept.shard() == self.child);
            let Some(kept) = kept else { return Ok(Progress::Done) };
            let child =
                DroppedChild { shard: self.child, arc: kept.arc(), sum: 0, records: 0, bytes: 0, data_bytes: 0 };
            self.reading = Some(SumProgress { reader, sum: RecordSum::default(), child });
            return Ok(Progress::More);
        };

        let mut records = Vec::new();
        let is_end = reader.read(cx, step, &mut records)?;
        for (key, value) in &records {
            if is_of_any(std::slice::from_ref(child), key) && !is_deletion_row(key) {
                sum.add(key, value);
                child.records += 1;
                child.bytes += (key.len() + value.len()) as u64;
                child.data_bytes += data_bytes(key, value.len());
            }
        }
        if !is_end {
            return Ok(Progress::More);
        }

        self.result = Some(DroppedChild { sum: sum.value(), ..*child });
        Ok(Progress::Done)
    }
}
