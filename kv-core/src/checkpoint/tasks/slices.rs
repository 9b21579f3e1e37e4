//! Sums the data in each slice of a shard's arc, which shows whether splits would part it.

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
    /// The task ends as soon as some cut leaves so many bytes on each side.
    enough_bytes: u64,
    /// The sums so far.
    reading: Option<(ConfirmedReader, SliceSizes)>,
}

impl SlicesTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, enough_bytes: u64) -> Self {
        Self { shard, replica, enough_bytes, reading: None }
    }

    /// The checkpoint that is being read.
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
        // The first step opens the checkpoint. The sums start over if a load or a merge has replaced its files since.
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

        // Keys come in their own order, not in that of their positions. So evenly spread keys end the read early.
        Ok(if is_end || slices.can_be_split(self.enough_bytes) { Progress::Done } else { Progress::More })
    }
}
