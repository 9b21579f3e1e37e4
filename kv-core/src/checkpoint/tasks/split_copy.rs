//! Makes the first checkpoint of a split child from the checkpoints of its parent on the same node.
//!
//! A shard may have gigabytes, and the child's keys get no answer between the split and the end of this copy. So the
//! copy has two parts, and only the short one comes after the split:
//!
//! 1. [`CopyGoal::Base`], while the split is only planned: copies the child's records from the parent's newest confirmed
//!    checkpoint into a base. Each checkpoint that the parent confirms meanwhile follows as a delta.
//! 2. [`CopyGoal::First`], once a checkpoint that names the split is confirmed: copies the parent's deltas since then into
//!    one last delta, whose footer is the child's first state.
//!
//! If part 1 is missing, or a merge has replaced the deltas that part 2 needs, part 2 copies everything. That is
//! slower, and gives the same state: the parent changes no record of the child until the split is settled.
//!
//! The digest is summed on the way, and each file is read back and given to the child's tree, as at any checkpoint. So
//! the child's first load has nothing left to verify.
//!
//! Invariant: these files count for nothing before the log has a record that creates the replica. The next attempt
//! removes what an interrupted one has left.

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

/// How often a base is brought up to a newer checkpoint before the split. Each time adds a file.
const CATCH_UPS_MAX: u32 = 24;
/// So many of the first copies may be slowed down. The later ones are short, and have to outrun the writes.
const THROTTLED_COPIES: u32 = 3;

pub(crate) struct SplitCopyTask {
    /// The replica that is read.
    from: ReplicaId,
    /// The replica that is made.
    to: ReplicaId,
    goal: CopyGoal,
    phase: Phase,
}

/// The state that is made.
pub(crate) enum CopyGoal {
    /// That of the newest confirmed checkpoint, before the split.
    Base(Box<Split>),
    /// That at the split.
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
    /// Whether the new replica has a base already.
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

    /// The checkpoint of the parent that is being copied.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        match &self.phase {
            Phase::Begin => None,
            Phase::Copy(copy) => Some(copy.copied.source.0),
            Phase::Close { copied, .. } => Some(copied.source.0),
        }
    }

    /// Whether no caller waits for the copy.
    pub(crate) fn can_wait(&self) -> bool {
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

    /// Removes what was made.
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

        // Only confirmed files are copied. A damaged parent must not pass its state on to a child that nobody has
        // compared yet.
        let source = known.directory(self.from);
        let files = known.confirmed_files();

        // A prepared base follows each newer confirmed checkpoint, so that little is left to copy after the cut. That
        // ends once the parent's arc has been cut, or the child has enough files.
        let catch_ups = cx.prepared.get(&self.to).map_or(0, |base| base.catch_ups + 1);
        if let (CopyGoal::Base(_), Some(base)) = (&self.goal, cx.prepared.get(&self.to)) {
            let last = |footer: &Footer| footer.header.arc.map(|arc| arc.last);
            let is_behind = known.confirmed > base.source.0 && last(&known.footer) == last(&base.footer);
            if !is_behind || catch_ups > CATCH_UPS_MAX {
                step.events.push(CheckpointEvent::Prepared { shard, replica });
                return Ok(Progress::Done);
            }
        }

        // The child's first state needs a checkpoint that includes the split. A base can come from any.
        let least = match &self.goal {
            CopyGoal::Base(_) => LogIndex(0),
            CopyGoal::First(split_child) => split_child.index,
        };
        if files.last().is_none_or(|newest| newest.index < least) {
            if matches!(self.goal, CopyGoal::Base(_)) {
                // The whole state is still in memory, and so small that there is nothing to prepare.
                step.events.push(CheckpointEvent::Prepared { shard, replica });
                return Ok(Progress::Done);
            }
            return Err(CorruptFile("there is no confirmed checkpoint since the split".to_owned()).into());
        }

        let base = cx.prepared.get(&self.to).filter(|base| match &self.goal {
            CopyGoal::Base(_) => true,
            // A base from a checkpoint before an earlier split has the records of that split's shard too.
            CopyGoal::First(split_child) => base.footer.header.arc == Some(split_child.arc()),
        });
        let size = base.map(|base| base.size);
        let read = files.last().map(|newest| (newest.index, newest.digest)).unwrap_or_default();

        // The base is of use only while the parent still has the file that it was copied from, and so the deltas behind
        // it.
        let base = base.and_then(|base| {
            let at = files.iter().position(|file| (file.index, file.digest) == base.source)?;
            Some((base.footer.clone(), at + 1))
        });
        point!(SplitChildWasPrepared if base.is_some());
        let names = names(&files[base.as_ref().map_or(0, |(_, from)| *from)..]);
        let target = set_directory(self.to, 1);

        // Without a usable base the copy starts over, so whatever an earlier attempt has left goes first.
        if base.is_none() {
            self.abandon(cx)?;
            cx.files.create_directory(&target)?;
            sync_names(cx.files.as_mut(), self.to, 1)?;
            cx.store.reset(self.to)?;
        }

        let reader = MergedReader::open(cx.files.as_mut(), &source, &names)?;
        let header =
            reader.readers().last().map(|newest| newest.end().footer.footer.header.clone()).unwrap_or_default();
        let split_child = match &self.goal {
            CopyGoal::First(split_child) if header.offshoots.contains(split_child) => (**split_child).clone(),
            // The job has waited for so long that the parent may have discarded the records.
            CopyGoal::First(_) => return Err(CorruptFile("the split is settled already".to_owned()).into()),
            CopyGoal::Base(split) => {
                // The split is only planned, so the child gets the header that it would have if the cut were at this
                // checkpoint.
                let Some(arc) = header.arc.filter(|arc| arc.contains(split.cut)) else {
                    return Err(CorruptFile("the shard is split already".to_owned()).into());
                };
                SplitChild::of(split, arc.last, &header)
            }
        };

        // A delta goes on from the digest and the size of the prepared base. A full copy starts from nothing.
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
                // The state follows from a confirmed one, so it may be given to peers at once.
                let confirmed = (footer.header.index, footer.digest);
                record_confirmed(cx.files.as_mut(), &set_directory(replica, 1), confirmed, |_| false)?;

                // The child's first load finds the state in `copied`, and so does not verify the files again.
                cx.prepared.remove(&replica);
                cx.copied.insert(replica, copied);
                step.events.push(CheckpointEvent::SplitCopied { shard, replica, footer });
            }
        }
        Ok(Progress::Done)
    }
}

impl CopyProgress {
    /// Copies the next records. Returns the next phase after the last one.
    fn step(
        &mut self,
        to: ReplicaId,
        cx: &mut WorkerContext,
        step: &mut StepReport,
    ) -> Result<Option<Phase>, TaskError> {
        let mut slice = cx.slice();
        let mut records: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        let is_end = self.reader.slice_with_tombstones(cx.files.as_mut(), &mut slice, &mut records)?;
        slice.report(step);

        let own = |(key, value): (Bytes, Option<Bytes>)| Some((self.split_child.own_key(&key)?, value));
        let own: Vec<(RecordKey, Option<Bytes>)> = records.into_iter().filter_map(own).collect();
        for some in own.chunks(LOOKUP_RECORDS_MAX) {
            // The digest is a sum, so each record that replaces an older one takes that one out.
            if self.is_delta {
                let keys: Vec<&[u8]> = some.iter().map(|(key, _)| &key[..]).collect();
                for (key, old) in keys.iter().zip(cx.store.get_many(to, &keys)?) {
                    if let Some(old) = old {
                        self.sum.subtract(key, &old);
                        self.copied.size.subtract(key, old.len());
                    }
                }
            }

            // A tombstone of the parent matters only if the child has an older file with a record to hide.
            for (key, value) in some.iter().filter(|(_, value)| value.is_some() || self.is_delta) {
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

        // Only a whole chain adds up to its digest. Deltas alone were verified by their hashes.
        if !self.is_delta {
            self.reader.verify()?;
        }

        let header = self.split_child.header();
        let footer = Footer { digest: self.sum.digest(&header), header };
        let description = self.writer.finish(cx.files.as_mut(), footer.clone())?;

        // Closing needs the writer by value. The one left in its place is never used, since this phase ends here.
        let writer = std::mem::replace(&mut self.writer, FileWriter::new(String::new(), &footer.header, None, 0));
        let closing = ClosingFile::for_tree(Box::new(writer), description, cx.store.as_ref());
        let copied = CopiedState { footer, ..std::mem::take(&mut self.copied) };
        Ok(Some(Phase::Close { closing, copied: Box::new(copied) }))
    }
}
