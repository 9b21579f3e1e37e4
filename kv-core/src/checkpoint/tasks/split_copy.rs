//! Makes the first checkpoint of a shard that is split off, from a checkpoint of the shard to which it belongs.
//!
//! This takes two steps, so that the new shard serves soon after the split, however large it is:
//!
//! 1. Before the split the records of its arc are copied from the newest confirmed checkpoint: the base. The
//!    checkpoints that come meanwhile follow as deltas.
//! 2. After the split the records that have changed since are copied from the deltas that were written meanwhile.
//!
//! The first load does not read this state again: its files were just read back, and its digest was summed from the records
//! that went into the tree, as at any checkpoint.
//!
//! Where the first step was not taken, or a merge has taken these deltas up, the second one copies everything. Since the
//! split the old shard's records in this arc have not changed, so that each node comes to the same state from whichever
//! checkpoint it has, as long as the split is not settled in it.
//!
//! Invariant: these files count for nothing before the log has a record that creates the replica. What an interrupted
//! attempt has left is removed by the next one.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::{directory, names, set_directory, sync_names},
        confirmed::note_confirmed,
        context::{Context, Failure, Progress, Step},
        format::{file_reader::Damaged, file_writer::FileWriter, merged_reader::MergedReader},
        job::CheckpointEvent,
        tasks::write::{ClosingFile, LOOKUP_RECORDS_MAX},
        tree::mark_tree,
    },
    model::{
        shard_map::Split,
        types::{Digest, LogIndex, ReplicaId, SessionId, ShardId},
    },
    state::{
        codec::session_of_key,
        digest::RecordSum,
        record::{Footer, RecordKey, SplitChild, data_bytes, is_resident},
    },
    storage::disk::{DiskError, FileDisk, StateStore},
};

/// How often a base is brought up to a newer checkpoint before the split. Each time adds a file.
const CATCH_UPS_MAX: u32 = 24;

/// A state that was copied from the old shard.
#[derive(Clone, Debug, Default)]
pub(in crate::checkpoint) struct Copying {
    /// The replica of the old shard.
    pub(in crate::checkpoint) from: ReplicaId,
    /// Its checkpoint from which the state was copied.
    source: (LogIndex, Digest),
    catch_ups: u32,
    pub(in crate::checkpoint) footer: Footer,
    /// Bytes of the users' entries.
    pub(in crate::checkpoint) data_bytes: u64,
    /// The sessions, ascending. They come with the split.
    pub(in crate::checkpoint) sessions: Vec<(SessionId, Bytes)>,
    /// The other records that stay in memory.
    pub(in crate::checkpoint) resident: BTreeMap<Bytes, Bytes>,
}

pub(in crate::checkpoint) struct SplitCopyTask {
    /// The replica that is read.
    from: ReplicaId,
    /// The replica that is made.
    to: ReplicaId,
    goal: Goal,
    phase: Phase,
}

/// The state that is made.
pub(in crate::checkpoint) enum Goal {
    /// That of the newest confirmed checkpoint, before the split.
    Base(Box<Split>),
    /// That at the split.
    First(Box<SplitChild>),
}

enum Phase {
    Begin,
    Copy(Box<Copy>),
    Close { closing: ClosingFile, made: Box<Copying> },
}

struct Copy {
    merge: MergedReader,
    writer: FileWriter,
    sum: RecordSum,
    split_child: SplitChild,
    /// Whether the new replica has a base already.
    is_delta: bool,
    made: Copying,
}

impl SplitCopyTask {
    pub(in crate::checkpoint) fn new(from: ReplicaId, to: ReplicaId, goal: Goal) -> Self {
        Self { from, to, goal, phase: Phase::Begin }
    }

    pub(in crate::checkpoint) fn from(&self) -> ReplicaId {
        self.from
    }

    pub(in crate::checkpoint) fn to(&self) -> ReplicaId {
        self.to
    }

    pub(in crate::checkpoint) fn shard(&self) -> ShardId {
        match &self.goal {
            Goal::Base(split) => split.child,
            Goal::First(split_child) => split_child.shard(),
        }
    }

    pub(in crate::checkpoint) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut Context<F, S>,
        step: &mut Step,
    ) -> Result<Progress, Failure> {
        match &mut self.phase {
            Phase::Begin => return self.begin(cx, step),
            Phase::Copy(copy) => {
                if let Some(closing) = copy.step(self.to, cx, step)? {
                    self.phase = closing;
                }
            }
            Phase::Close { closing, made } => {
                if closing.step(&mut cx.files, step)?.is_some() {
                    if !closing.attach(&cx.store, self.to)? {
                        mark_tree(&cx.store, self.to, made.footer.header.index)?;
                    }
                    let made = std::mem::take(&mut **made);
                    return self.complete(made, cx, step);
                }
            }
        }
        Ok(Progress::More)
    }

    /// Removes what was made.
    pub(in crate::checkpoint) fn abandon<F: FileDisk, S: StateStore>(
        &self,
        cx: &mut Context<F, S>,
    ) -> Result<(), DiskError> {
        cx.prepared.remove(&self.to);
        cx.copied.remove(&self.to);
        let _left_for_the_next_attempt = cx.store.remove(self.to);
        let root = directory(self.to);
        if cx.files.list("")?.contains(&root) {
            cx.files.remove(&root)?;
            cx.files.sync_directory("")?;
        }
        Ok(())
    }

    fn begin<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut Context<F, S>,
        step: &mut Step,
    ) -> Result<Progress, Failure> {
        let (shard, replica) = (self.shard(), self.to);
        let known = cx.replicas.get(&self.from).filter(|known| known.is_loaded);
        let Some(known) = known else { return Err(Damaged("the state is not loaded".to_owned()).into()) };
        let (source, files) = (known.directory(self.from), known.confirmed_files());
        let catch_ups = cx.prepared.get(&self.to).map_or(0, |base| base.catch_ups + 1);
        if let (Goal::Base(_), Some(base)) = (&self.goal, cx.prepared.get(&self.to)) {
            let last = |footer: &Footer| footer.header.arc.map(|arc| arc.last);
            let is_behind = known.confirmed > base.source.0 && last(&known.footer) == last(&base.footer);
            if !is_behind || catch_ups > CATCH_UPS_MAX {
                step.events.push(CheckpointEvent::Prepared { shard, replica });
                return Ok(Progress::Done);
            }
        }
        let least = match &self.goal {
            Goal::Base(_) => LogIndex(0),
            Goal::First(split_child) => split_child.index,
        };
        if files.last().is_none_or(|newest| newest.index < least) {
            if matches!(self.goal, Goal::Base(_)) {
                // The whole state is still in memory, and so small that there is nothing to prepare.
                step.events.push(CheckpointEvent::Prepared { shard, replica });
                return Ok(Progress::Done);
            }
            return Err(Damaged("there is no confirmed checkpoint since the split".to_owned()).into());
        }
        let base = cx.prepared.get(&self.to).filter(|base| match &self.goal {
            Goal::Base(_) => true,
            // A base from a checkpoint before an earlier split has the records of that split's shard too.
            Goal::First(split_child) => base.footer.header.arc == Some(split_child.arc()),
        });
        let (data_bytes, resident) = base.map(|base| (base.data_bytes, base.resident.clone())).unwrap_or_default();
        let base = base.and_then(|base| {
            let at = files.iter().position(|file| (file.index, file.digest) == base.source)?;
            Some((base.footer.clone(), at + 1))
        });
        point!(SplitChildWasPrepared if base.is_some());
        let names = names(&files[base.as_ref().map_or(0, |(_, from)| *from)..]);
        let target = set_directory(self.to, 1);
        if base.is_none() {
            self.abandon(cx)?;
            cx.files.create_directory(&target)?;
            sync_names(&mut cx.files, self.to, 1)?;
            cx.store.reset(self.to)?;
        }
        let merge = MergedReader::open(&mut cx.files, &source, &names)?;
        let header = merge.readers().last().map(|newest| newest.end().footer.footer.header.clone()).unwrap_or_default();
        let split_child = match &self.goal {
            Goal::First(split_child) if header.split_children.contains(split_child) => (**split_child).clone(),
            // The job has waited for so long that the old shard may have discarded the records.
            Goal::First(_) => return Err(Damaged("the split is settled already".to_owned()).into()),
            Goal::Base(split) => {
                let Some(arc) = header.arc.filter(|arc| arc.contains(split.cut)) else {
                    return Err(Damaged("the shard is split already".to_owned()).into());
                };
                SplitChild::of(split, arc.last, &header)
            }
        };
        let based_on = base.as_ref().map(|(footer, _)| (footer.header.index, footer.digest));
        let writer = FileWriter::new(target, split_child.index, based_on);
        let sum = base.as_ref().map(|(footer, _)| RecordSum::of_footer(footer.digest, &footer.header));
        let made = Copying {
            from: self.from,
            catch_ups,
            data_bytes: if base.is_some() { data_bytes } else { 0 },
            resident: if base.is_some() { resident } else { BTreeMap::new() },
            ..Copying::default()
        };
        let copy = Copy { made, merge, writer, sum: sum.unwrap_or_default(), split_child, is_delta: base.is_some() };
        self.phase = Phase::Copy(Box::new(copy));
        Ok(Progress::More)
    }

    fn complete<F: FileDisk, S: StateStore>(
        &mut self,
        made: Copying,
        cx: &mut Context<F, S>,
        step: &mut Step,
    ) -> Result<Progress, Failure> {
        let (shard, replica, footer) = (self.shard(), self.to, made.footer.clone());
        match &self.goal {
            Goal::Base(_) => {
                cx.prepared.insert(replica, made);
                return self.begin(cx, step);
            }
            Goal::First(_) => {
                let confirmed = (footer.header.index, footer.digest);
                note_confirmed(&mut cx.files, &set_directory(replica, 1), confirmed, |_| false)?;
                cx.prepared.remove(&replica);
                cx.copied.insert(replica, made);
                step.events.push(CheckpointEvent::SplitCopied { shard, replica, footer });
            }
        }
        Ok(Progress::Done)
    }
}

impl Copy {
    /// Copies the next records. Returns the next phase after the last one.
    fn step<F: FileDisk, S: StateStore>(
        &mut self,
        to: ReplicaId,
        cx: &mut Context<F, S>,
        step: &mut Step,
    ) -> Result<Option<Phase>, Failure> {
        let mut slice = cx.slice();
        let mut records: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        let is_end = self.merge.slice_with_tombstones(&mut cx.files, &mut slice, &mut records)?;
        slice.report(step);

        let own = |(key, value): (Bytes, Option<Bytes>)| Some((self.split_child.own_key(&key)?, value));
        let own: Vec<(RecordKey, Option<Bytes>)> = records.into_iter().filter_map(own).collect();
        for some in own.chunks(LOOKUP_RECORDS_MAX) {
            if self.is_delta {
                let keys: Vec<&[u8]> = some.iter().map(|(key, _)| &key[..]).collect();
                for (key, old) in keys.iter().zip(cx.store.get_many(to, &keys)?) {
                    if let Some(old) = old {
                        self.sum.subtract(key, &old);
                        self.made.data_bytes = self.made.data_bytes.saturating_sub(data_bytes(key, &old));
                    }
                }
            }
            for (key, value) in some.iter().filter(|(_, value)| value.is_some() || self.is_delta) {
                if let Some(value) = value {
                    self.sum.add(key, value);
                    self.made.data_bytes += data_bytes(key, value);
                    self.made.sessions.extend(session_of_key(key).map(|session| (session, value.clone())));
                }
                if is_resident(key) {
                    // Copies, so that a lock does not keep a whole block of the file alive.
                    match value {
                        Some(value) => {
                            self.made.resident.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
                        }
                        None => self.made.resident.remove(&key[..]),
                    };
                }
                self.writer.push(key, value.as_deref());
            }
            if cx.store.file_trees().is_none() {
                let changes: Vec<_> = some.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
                cx.store.write(to, &changes)?;
            }
        }
        self.writer.flush(&mut cx.files)?;
        if !is_end {
            return Ok(None);
        }
        let read = self.merge.readers().last().map(|newest| newest.end().footer.footer.clone()).unwrap_or_default();
        if !self.is_delta && self.merge.digest(&read.header) != read.digest {
            return Err(Damaged("the files do not add up to their digest".to_owned()).into());
        }
        let header = self.split_child.header();
        let footer = Footer { digest: self.sum.digest(&header), header };
        let description = self.writer.finish(&mut cx.files, footer.clone())?;
        let writer = std::mem::replace(&mut self.writer, FileWriter::new(String::new(), LogIndex(0), None));
        let closing = ClosingFile::for_tree(Box::new(writer), description, &cx.store);
        let made = Copying { footer, source: (read.header.index, read.digest), ..std::mem::take(&mut self.made) };
        Ok(Some(Phase::Close { closing, made: Box::new(made) }))
    }
}
