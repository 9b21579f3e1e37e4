//! Sums the data in each half of a shard's arc, which shows whether a split would part it.

use super::{confirmed_reader::ConfirmedReader, context::WorkerContext};
use crate::{
    checkpoint::{
        job::{CheckpointEvent, Halves},
        step::{Damaged, Progress, StepReport},
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    state::record::{data_bytes, position_of},
    storage::disk::FileDisk,
};

pub(crate) struct HalvesTask {
    shard: ShardId,
    pub(crate) replica: ReplicaId,
    /// The task ends as soon as both halves have so many bytes.
    enough_bytes: u64,
    /// The sums so far.
    reading: Option<(ConfirmedReader, Halves)>,
}

impl HalvesTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, enough_bytes: u64) -> Self {
        Self { shard, replica, enough_bytes, reading: None }
    }

    /// The checkpoint that is being read.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        self.reading.as_ref()?.0.pin()
    }

    pub(crate) fn step<F: FileDisk, S>(&mut self, cx: &mut WorkerContext<F, S>, step: &mut StepReport) -> Progress {
        let Self { shard, replica, .. } = *self;
        let halves = match self.read(cx, step) {
            Ok(Progress::More) => return Progress::More,
            Ok(Progress::Done) => self.reading.take().map(|(_, halves)| halves),
            Err(Damaged(reason)) => {
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
                None
            }
        };
        step.events.push(CheckpointEvent::HalvesSummed { replica, halves });
        Progress::Done
    }

    fn read<F: FileDisk, S>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Damaged> {
        let Some((reader, halves)) = self.reading.as_mut().filter(|(reader, _)| reader.is_current(cx)) else {
            let opened = ConfirmedReader::open(self.replica, cx)?;
            self.reading =
                opened.and_then(|(reader, header)| Some((reader, Halves { arc: header.arc?, bytes: [0; 2] })));
            return Ok(if self.reading.is_some() { Progress::More } else { Progress::Done });
        };

        let mut records = Vec::new();
        let is_end = reader.read(cx, step, &mut records)?;
        for (key, value) in &records {
            if let Some(position) = position_of(key).filter(|position| halves.arc.contains(*position)) {
                halves.bytes[usize::from(position > halves.arc.middle())] += data_bytes(key, value);
            }
        }

        // Keys come in their own order, not in that of their positions. So evenly spread keys end the read early.
        Ok(if is_end || halves.both_hold(self.enough_bytes) { Progress::Done } else { Progress::More })
    }
}
