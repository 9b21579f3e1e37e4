//! Sums the records that a parent has of a split child, for the entry that [drops](crate::state::record::dropped) them.
//!
//! Every replica takes this sum out of its digest unseen, so a wrong one would leave none whose files add up. Therefore
//! it comes from a read of the whole confirmed checkpoint, and counts only if that read has given the digest. The
//! child's own digest is cheaper, but its last deltas were compared with nothing.

use super::context::WorkerContext;
use crate::{
    checkpoint::{
        chain::{ChainFile, names},
        format::merged_reader::MergedReader,
        job::CheckpointEvent,
        step::{Damaged, Progress, StepReport},
    },
    model::{
        shard_map::DroppedChild,
        types::{LogIndex, ReplicaId, ShardId},
    },
    state::record::{data_bytes, digest::RecordSum, dropped::is_of_any},
    storage::disk::FileDisk,
};

pub(crate) struct ChildSumTask {
    shard: ShardId,
    pub(crate) replica: ReplicaId,
    child: ShardId,
    reading: Option<Reading>,
    result: Option<DroppedChild>,
}

struct Reading {
    set: u64,
    files: Vec<ChainFile>,
    reader: MergedReader,
    sum: RecordSum,
    /// The size so far.
    child: DroppedChild,
}

impl ChildSumTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, child: ShardId) -> Self {
        Self { shard, replica, child, reading: None, result: None }
    }

    /// The checkpoint that is being read.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        Some(self.reading.as_ref()?.files.last()?.index)
    }

    pub(crate) fn step<F: FileDisk, S>(&mut self, cx: &mut WorkerContext<F, S>, step: &mut StepReport) -> Progress {
        let (shard, replica) = (self.shard, self.replica);
        match self.read(cx, step) {
            Ok(Progress::More) => return Progress::More,
            Ok(Progress::Done) => {}
            Err(Damaged(reason)) => {
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
        }
        step.events.push(CheckpointEvent::ChildSummed { replica, child: self.result });
        Progress::Done
    }

    fn read<F: FileDisk, S>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Damaged> {
        let Some(known) = cx.replicas.get(&self.replica).filter(|known| known.is_loaded) else {
            return Ok(Progress::Done);
        };
        // A load, or a merge that could not wait, may have replaced the files. That is no damage.
        let is_there = |reading: &&mut Reading| reading.set == known.set && known.files.starts_with(&reading.files);
        let Some(Reading { reader, sum, child, .. }) = self.reading.as_mut().filter(is_there) else {
            let files = known.confirmed_files().to_vec();
            let reader = MergedReader::open(&mut cx.files, &known.directory(self.replica), &names(&files))?;
            let Some(footer) = reader.footer() else { return Ok(Progress::Done) };
            if files.last().is_some_and(|newest| newest.digest != footer.digest) {
                return Err(Damaged("another file is in the place of the confirmed checkpoint".to_owned()));
            }
            let kept = footer.header.offshoots.iter().find(|kept| kept.shard() == self.child);
            let Some(kept) = kept else { return Ok(Progress::Done) };
            let child =
                DroppedChild { shard: self.child, arc: kept.arc(), sum: 0, records: 0, bytes: 0, data_bytes: 0 };
            self.reading = Some(Reading { set: known.set, files, reader, sum: RecordSum::default(), child });
            return Ok(Progress::More);
        };
        let (mut slice, mut records) = (cx.slice(), Vec::new());
        let is_end = reader.slice(&mut cx.files, &mut slice, &mut records)?;
        slice.report(step);
        for (key, value) in &records {
            if is_of_any(std::slice::from_ref(child), key) {
                sum.add(key, value);
                child.records += 1;
                child.bytes += (key.len() + value.len()) as u64;
                child.data_bytes += data_bytes(key, value);
            }
        }
        if !is_end {
            return Ok(Progress::More);
        }
        reader.prove()?;
        self.result = Some(DroppedChild { sum: sum.value(), ..*child });
        Ok(Progress::Done)
    }
}
