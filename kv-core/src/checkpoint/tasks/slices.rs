//! Measures the data size in each slice of a shard's arc (hash range), which shows whether splitting the shard would
//! divide its data.

use super::{confirmed_reader::ConfirmedReader, context::WorkerContext};
use crate::{
    checkpoint::{
        job::{CheckpointEvent, SliceSizes},
        step::{CorruptFile, Progress, StepReport},
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    state::record::{data_bytes, position_of},
};

pub(crate) struct SlicesTask {
    shard: ShardId,
    pub(crate) replica: ReplicaId,
    /// The scan stops early once it finds a way to split the shard that leaves at least this many bytes on each side.
    enough_bytes: u64,
    /// The checkpoint reader, and the data sizes measured so far for each subrange of the shard's hash range. `None`
    /// until the checkpoint is opened.
    reading: Option<(ConfirmedReader, SliceSizes)>,
}

impl SlicesTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, enough_bytes: u64) -> Self {
        Self { shard, replica, enough_bytes, reading: None }
    }

    /// Returns the index of the checkpoint being read, whose files must be protected from compaction.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        self.reading.as_ref()?.0.pin()
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Progress {
        let Self { shard, replica, .. } = *self;
        let slices = match self.read(cx, step) {
            Ok(Progress::More) => return Progress::More,
            Ok(Progress::Done) => self.reading.take().map(|(_, slices)| Box::new(slices)),
            Err(CorruptFile(reason)) => {
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
                None
            }
        };
        step.events.push(CheckpointEvent::SlicesSummed { replica, slices });
        Progress::Done
    }

    fn read(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, CorruptFile> {
        // The first step opens the checkpoint. Start over if a load or compaction has since replaced its files.
        let Some((reader, slices)) = self.reading.as_mut().filter(|(reader, _)| reader.is_current(cx)) else {
            let opened = ConfirmedReader::open(self.replica, cx)?;
            self.reading = opened.and_then(|(reader, header)| Some((reader, SliceSizes::empty(header.arc?))));
            return Ok(if self.reading.is_some() { Progress::More } else { Progress::Done });
        };

        let mut records = Vec::new();
        let is_end = reader.read(cx, step, &mut records)?;
        for (key, value) in &records {
            if let Some(position) = position_of(key) {
                slices.add(position, data_bytes(key, value.len()));
            }
        }

        // Records arrive in key order, not in ring position order, so the read stops early if the keys are evenly
        // distributed.
        Ok(if is_end || slices.can_be_split(self.enough_bytes) { Progress::Done } else { Progress::More })
    }
}
