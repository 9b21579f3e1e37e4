//! Creates a split child's first checkpoint from the checkpoints of its parent on the same node.
//!
//! A shard may hold gigabytes, and the child's keys are unavailable from the split until this copy finishes. The copy
//! therefore has two phases, and only the short one runs after the split:
//!
//! 1. [`CopyGoal::Base`], while the split is only planned: copies the child's records from the parent's newest
//!    confirmed checkpoint into a base. Each checkpoint that the parent confirms in the meantime is added as a delta.
//! 2. [`CopyGoal::First`], once a checkpoint that includes the split is confirmed: copies the parent's remaining deltas
//!    into one last delta, whose footer describes the child's initial state.
//!
//! If phase 1 didn't run, or a compaction replaced the deltas that phase 2 needs, phase 2 copies everything. That is
//! slower but yields the same state, because the parent doesn't modify the child's records until the split is settled.
//!
//! As for any checkpoint, the digest is computed during the write, and each file is read back and attached to the
//! child's tree. The child's first load therefore has nothing left to verify.
//!
//! Invariant: these files have no effect until the WAL has a record that creates the replica. The next attempt removes
//! whatever an interrupted attempt left behind.

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::{confirmed::record_confirmed, names, set_directory, sync_names},
        format::{closing::ClosingFile, file_writer::FileWriter, merged_reader::MergedReader},
        job::CheckpointEvent,
        step::{CorruptFile, Progress, StepReport, TaskError},
        tasks::{
            context::{CopiedState, WorkerContext},
            write::LOOKUP_RECORDS_MAX,
        },
    },
    model::{
        shard_map::Split,
        types::{LogIndex, ReplicaId, ShardId},
    },
    state::record::{Footer, RecordKey, SplitChild, digest::RecordSum},
    storage::disk::DiskError,
};

/// Maximum number of catch-up rounds when a shard's data is copied ahead of a split. Each round copies the parent
/// shard's latest checkpointed changes into a new delta file for the child shard.
const CATCH_UPS_MAX: u32 = 24;
/// Number of initial rounds that may be throttled when a shard's data is copied ahead of a split. Later rounds copy
/// only the recent changes, and have to outpace client writes.
const THROTTLED_COPIES: u32 = 3;

pub(crate) struct SplitCopyTask {
    /// The parent replica to copy from.
    from: ReplicaId,
    /// The child shard's new replica, into which the parent's records are copied.
    to: ReplicaId,
    goal: CopyGoal,
    phase: Phase,
}

/// What a task should produce when it copies records from a splitting shard to its child: either a preliminary copy
/// made before the split, or the child's first checkpoint.
pub(crate) enum CopyGoal {
    /// An advance copy of the future child shard's records, taken from the parent's newest confirmed checkpoint while
    /// the split is only planned.
    Base(Box<Split>),
    /// The child shard's first checkpoint, which holds its state at the moment of the split.
    First(Box<SplitChild>),
}

enum Phase {
    Begin,
    Copy(Box<CopyProgress>),
    Close { closing: ClosingFile, copied: Box<CopiedState> },
}

struct CopyProgress {
    reader: MergedReader,
    writer: FileWriter,
    sum: RecordSum,
    split_child: SplitChild,
    /// Whether the records copied from the parent shard go into a delta file. This is the case once an earlier round of
    /// copying has written the child shard's base file.
    is_delta: bool,
    copied: CopiedState,
}

impl SplitCopyTask {
    pub(crate) fn new(from: ReplicaId, to: ReplicaId, goal: CopyGoal) -> Self {
        Self { from, to, goal, phase: Phase::Begin }
    }

    pub(crate) fn from(&self) -> ReplicaId {
        self.from
    }

    /// Returns the index of the parent checkpoint being copied, whose files must be protected from compaction.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        match &self.phase {
            Phase::Begin => None,
            Phase::Copy(copy) => Some(copy.copied.source.0),
            Phase::Close { copied, .. } => Some(copied.source.0),
        }
    }

    /// Returns whether copying the parent shard's records to the child may be throttled. Only the first few rounds of
    /// copying before the split may be, because no client is waiting for them.
    pub(crate) fn can_be_throttled(&self) -> bool {
        let copied = match &self.phase {
            Phase::Begin => return false,
            Phase::Copy(copy) => &copy.copied,
            Phase::Close { copied, .. } => copied,
        };
        matches!(self.goal, CopyGoal::Base(_)) && copied.catch_ups < THROTTLED_COPIES
    }

    pub(crate) fn to(&self) -> ReplicaId {
        self.to
    }

    pub(crate) fn shard(&self) -> ShardId {
        match &self.goal {
            CopyGoal::Base(split) => split.child,
            CopyGoal::First(split_child) => split_child.shard(),
        }
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        match &mut self.phase {
            Phase::Begin => return self.begin(cx, step),
            Phase::Copy(copy) => {
                if let Some(closing) = copy.step(self.to, cx, step)? {
                    self.phase = closing;
                }
            }
            Phase::Close { closing, copied } => {
                closing.store_index(cx.store.as_ref(), self.to, Some(copied.size));
                if closing.step(cx.files.as_mut(), step)?.is_some() {
                    closing.attach(cx.store.as_ref(), self.to)?;
                    let copied = std::mem::take(&mut **copied);
                    return self.complete(copied, cx, step);
                }
            }
        }
        Ok(Progress::More)
    }

    /// Stops copying the parent shard's records to the child, and removes the child replica's files and key index.
    pub(crate) fn abandon(&self, cx: &mut WorkerContext) -> Result<(), DiskError> {
        cx.prepared.remove(&self.to);
        cx.copied.remove(&self.to);
        cx.remove_tree(self.to);
        cx.remove_directory(self.to)
    }

    fn begin(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        let shard = self.shard();
        let replica = self.to;
        let known = cx.replicas.get(&self.from).filter(|known| known.is_loaded);
        let Some(known) = known else { return Err(CorruptFile("the state is not loaded".to_owned()).into()) };

        // Copy only confirmed files. A corrupt parent must not pass its state on to a child whose digest has not been
        // compared with other replicas yet.
        let source = known.directory(self.from);
        let files = known.confirmed_files();

        // The advance copy catches up with each newer confirmed checkpoint, so that little is left to copy after the
        // split. It stops once the parent's arc has been split, or the child has reached the catch-up limit.
        let catch_ups = cx.prepared.get(&self.to).map_or(0, |base| base.catch_ups + 1);
        if let (CopyGoal::Base(_), Some(base)) = (&self.goal, cx.prepared.get(&self.to)) {
            let last = |footer: &Footer| footer.header.arc.map(|arc| arc.last);
            let is_behind = known.confirmed > base.source.0 && last(&known.footer) == last(&base.footer);
            if !is_behind || catch_ups > CATCH_UPS_MAX {
                step.events.push(CheckpointEvent::Prepared { shard, replica });
                return Ok(Progress::Done);
            }
        }

        // The child's initial state needs a checkpoint that includes the split. An advance copy can use any checkpoint.
        let index_min = match &self.goal {
            CopyGoal::Base(_) => LogIndex(0),
            CopyGoal::First(split_child) => split_child.index,
        };
        if files.last().is_none_or(|newest| newest.index < index_min) {
            if matches!(self.goal, CopyGoal::Base(_)) {
                // The whole state is still in memory, and is so small that there is nothing to prepare.
                step.events.push(CheckpointEvent::Prepared { shard, replica });
                return Ok(Progress::Done);
            }
            return Err(CorruptFile("there is no confirmed checkpoint since the split".to_owned()).into());
        }

        let base = cx.prepared.get(&self.to).filter(|base| match &self.goal {
            CopyGoal::Base(_) => true,
            // An advance copy from a checkpoint that predates an earlier split also contains the records of that
            // split's child.
            CopyGoal::First(split_child) => base.footer.header.arc == Some(split_child.arc()),
        });
        let size = base.map(|base| base.size);
        let read = files.last().map_or_default(|newest| (newest.index, newest.digest));

        // The advance copy is usable only while the parent still has the file that it was copied from, and thus the
        // deltas that follow that file.
        let base = base.and_then(|base| {
            let at = files.iter().position(|file| (file.index, file.digest) == base.source)?;
            Some((base.footer.clone(), at + 1))
        });
        point!(SplitChildWasPrepared if base.is_some());
        let names = names(&files[base.as_ref().map_or(0, |(_, from)| *from)..]);
        let target = set_directory(self.to, 1);

        // Without a usable advance copy, start over, after removing whatever an earlier attempt left behind.
        if base.is_none() {
            self.abandon(cx)?;
            cx.files.create_directory(&target)?;
            sync_names(cx.files.as_mut(), self.to, 1)?;
            cx.store.reset(self.to)?;
        }

        let reader = MergedReader::open(cx.files.as_mut(), &source, &names)?;
        let header = reader.readers().last().map_or_default(|newest| newest.trailer().footer.footer.header.clone());
        let split_child = match &self.goal {
            CopyGoal::First(split_child) if header.offshoots.contains(split_child) => (**split_child).clone(),
            // The job was queued for so long that the parent may have discarded the child's records.
            CopyGoal::First(_) => return Err(CorruptFile("the split is settled already".to_owned()).into()),
            CopyGoal::Base(split) => {
                // The split is only planned, so give the child the header that it would have if the split happened at
                // this checkpoint.
                let Some(arc) = header.arc.filter(|arc| arc.contains(split.cut)) else {
                    return Err(CorruptFile("the shard is split already".to_owned()).into());
                };
                SplitChild::of(split, arc.last, &header)
            }
        };

        // A delta continues from the digest and size of the advance copy. A full copy starts from an empty state.
        let based_on = base.as_ref().map(|(footer, _)| (footer.header.index, footer.digest));
        let writer = FileWriter::new(target, &split_child.header(), based_on, cx.compressed_block_bytes);
        let sum = base.as_ref().map(|(footer, _)| RecordSum::of_footer(footer.digest, &footer.header));
        let copied = CopiedState {
            from: self.from,
            catch_ups,
            source: read,
            size: size.filter(|_| base.is_some()).unwrap_or_default(),
            ..CopiedState::default()
        };
        let copy = CopyProgress {
            copied,
            reader,
            writer,
            sum: sum.unwrap_or_default(),
            split_child,
            is_delta: base.is_some(),
        };
        self.phase = Phase::Copy(Box::new(copy));
        Ok(Progress::More)
    }

    fn complete(
        &mut self,
        copied: CopiedState,
        cx: &mut WorkerContext,
        step: &mut StepReport,
    ) -> Result<Progress, TaskError> {
        let shard = self.shard();
        let replica = self.to;
        let footer = copied.footer.clone();
        match &self.goal {
            CopyGoal::Base(_) => {
                cx.prepared.insert(replica, copied);
                // The parent may have confirmed another checkpoint during the copy.
                return self.begin(cx, step);
            }
            CopyGoal::First(_) => {
                // The state is derived from a confirmed checkpoint, so it can be sent to peers immediately.
                let (index, digest) = (footer.header.index, footer.digest);
                record_confirmed(cx.files.as_mut(), &set_directory(replica, 1), index, digest, |_| false)?;

                // The child's first load finds the state in `copied`, and skips verifying the files again.
                cx.prepared.remove(&replica);
                cx.copied.insert(replica, copied);
                step.events.push(CheckpointEvent::SplitCopied { shard, replica, footer });
            }
        }
        Ok(Progress::Done)
    }
}

impl CopyProgress {
    /// Copies the next batch of records from the parent shard's checkpoint to the child's replica, `to`. Returns the
    /// task's next phase once all records are copied.
    fn step(
        &mut self,
        to: ReplicaId,
        cx: &mut WorkerContext,
        step: &mut StepReport,
    ) -> Result<Option<Phase>, TaskError> {
        let mut budget = cx.step_budget();
        let mut records: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        let is_end = self.reader.read_batch_with_tombstones(cx.files.as_mut(), &mut budget, &mut records)?;
        budget.report(step);

        let own = |(key, value): (Bytes, Option<Bytes>)| Some((self.split_child.own_key(&key)?, value));
        let own: Vec<(RecordKey, Option<Bytes>)> = records.into_iter().filter_map(own).collect();
        for chunk in own.chunks(LOOKUP_RECORDS_MAX) {
            // The digest is a sum of record hashes, so subtract each old record that is being replaced.
            if self.is_delta {
                let keys: Vec<&[u8]> = chunk.iter().map(|(key, _)| &key[..]).collect();
                for (key, old) in keys.iter().zip(cx.store.get_many(to, &keys)?) {
                    if let Some(old) = old {
                        self.sum.subtract(key, &old);
                        self.copied.size.subtract(key, old.len());
                    }
                }
            }

            // A tombstone from the parent is needed only if the child has an older file with a record to shadow.
            for (key, value) in chunk.iter().filter(|(_, value)| value.is_some() || self.is_delta) {
                if let Some(value) = value {
                    self.sum.add(key, value);
                    self.copied.size.add(key, value.len());
                }
                self.writer.push(key, value.as_deref());
            }
        }

        self.writer.flush(cx.files.as_mut())?;
        if !is_end {
            return Ok(None);
        }

        // Only a whole chain can be checked against its digest. Deltas alone were verified by their file hashes.
        if !self.is_delta {
            self.reader.verify()?;
        }

        let header = self.split_child.header();
        let footer = Footer { digest: self.sum.digest(&header), header };
        let description = self.writer.finish(cx.files.as_mut(), footer.clone())?;

        // Closing needs the writer by value. The placeholder is never used, since this phase ends here.
        let writer = std::mem::replace(&mut self.writer, FileWriter::new(String::new(), &footer.header, None, 0));
        let closing = ClosingFile::for_tree(Box::new(writer), description, cx.store.as_ref());
        let copied = CopiedState { footer, ..std::mem::take(&mut self.copied) };
        Ok(Some(Phase::Close { closing, copied: Box::new(copied) }))
    }
}
