//! Writes a checkpoint: a frozen memtable becomes a file, whose records are then inserted into the tree.
//!
//! The tree still has the state of the previous checkpoint. The old record of every changed key is read from it, to
//! compute the new digest from the previous one. The file is written under a temporary name, synced, read back, and
//! renamed, and the rename is synced: then the checkpoint is durable. Only after that are the records inserted into the
//! tree, so that the tree never has a record that is in no file. The first checkpoint of a replica is a base.
//!
//! A [tree of files](crate::storage::file_tree) gets the new file instead of its records. That happens in the step in
//! which the checkpoint becomes durable, so that no merge can take the file away before.

use crate::{
    checkpoint::{
        chain::{ChainFile, set_directory, sync_names, tree::mark_tree},
        format::{Kind, closing::ClosingFile, file_writer::FileWriter},
        job::{CheckpointEvent, FileDescription},
        step::{Damaged, Failure, Progress, StepReport},
        tasks::context::WorkerContext,
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    state::{
        memtable::{FrozenMemtable, Place},
        record::{Footer, StateHeader, data_bytes, digest::RecordSum},
    },
    storage::disk::{DiskError, FileDisk, StateStore},
};

/// Number of old records that are read at once. Values may have 1 MiB each, and are all returned at once.
pub(crate) const LOOKUP_RECORDS_MAX: usize = 16;

pub(crate) struct WriteTask {
    shard: ShardId,
    replica: ReplicaId,
    table: FrozenMemtable,
    /// The positions of its records, ordered by key; made when the checkpoint begins.
    order: Vec<Place>,
    header: StateHeader,
    /// Bytes of the old records that are replaced, and of the new ones.
    old_bytes: u64,
    new_bytes: u64,
    /// The same for the entries of users alone.
    old_data_bytes: u64,
    new_data_bytes: u64,
    phase: Phase,
}

enum Phase {
    Begin,
    /// Writes the records. `done` counts those that are written.
    Records {
        writer: Box<FileWriter>,
        sum: RecordSum,
        done: usize,
    },
    Close(ClosingFile, Box<Footer>),
    /// Inserts the records into the tree. `done` counts those that are inserted.
    Insert {
        done: usize,
    },
}

impl WriteTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, table: FrozenMemtable, header: StateHeader) -> Self {
        Self {
            shard,
            replica,
            table,
            order: Vec::new(),
            header,
            old_bytes: 0,
            new_bytes: 0,
            old_data_bytes: 0,
            new_data_bytes: 0,
            phase: Phase::Begin,
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub(crate) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        match &mut self.phase {
            Phase::Begin => self.begin(cx)?,
            Phase::Records { .. } => self.records(cx, step)?,
            Phase::Close(closing, footer) => {
                if let Some(description) = closing.step(&mut cx.files, step)? {
                    let (footer, attached) = (std::mem::take(footer), closing.attach(&cx.store, self.replica));
                    self.durable(cx, step, description, *footer);
                    if attached? {
                        self.drop_finished_search(cx);
                        return Ok(self.inserted(cx, step));
                    }
                }
            }
            Phase::Insert { .. } => return self.insert(cx, step),
        }
        Ok(Progress::More)
    }

    /// Removes the unfinished file.
    pub(crate) fn abandon<F: FileDisk>(&mut self, files: &mut F) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records { writer, .. } => files.remove(&writer.unfinished_path()),
            Phase::Close(closing, _) => files.remove(&closing.writer.unfinished_path()),
            Phase::Begin | Phase::Insert { .. } => Ok(()),
        }
    }

    /// Returns the memtable and the header, so that the checkpoint can be tried again.
    pub(crate) fn no_room(&self) -> CheckpointEvent {
        let (table, header) = (self.table.clone(), self.header.clone());
        CheckpointEvent::NoRoom { shard: self.shard, replica: self.replica, table, header }
    }

    pub(crate) fn failed(&self, reason: String) -> CheckpointEvent {
        CheckpointEvent::TreeFailed { shard: self.shard, replica: self.replica, reason }
    }

    fn begin<F: FileDisk, S: StateStore>(&mut self, cx: &mut WorkerContext<F, S>) -> Result<(), Failure> {
        let Some(known) = cx.replicas.get_mut(&self.replica).filter(|known| known.is_loaded) else {
            return Err(Damaged("the state was not loaded".to_owned()).into());
        };
        if self.header.index <= known.footer.header.index {
            return Err(Damaged("the checkpoint is not above the one before".to_owned()).into());
        }
        if known.set == 0 {
            known.set = 1;
        }
        let directory = set_directory(self.replica, known.set);
        cx.files.create_directory(&directory)?;
        if known.files.is_empty() {
            sync_names(&mut cx.files, self.replica, known.set)?;
        }
        let based_on = known.files.last().map(|file| (file.index, file.digest));
        let writer = Box::new(FileWriter::new(directory, self.header.index, based_on));
        let sum = RecordSum::of_footer(known.footer.digest, &known.footer.header);
        self.order = self.table.order();
        self.phase = Phase::Records { writer, sum, done: 0 };
        Ok(())
    }

    fn records<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<(), Failure> {
        let Phase::Records { writer, sum, done } = &mut self.phase else { return Ok(()) };
        let is_base = cx.replicas.get(&self.replica).is_some_and(|known| known.files.is_empty());
        let mut slice = cx.slice();
        while !slice.is_full() && *done < self.order.len() {
            let (mut keys, mut values) = (Vec::new(), Vec::new());
            for place in self.order[*done..].iter().take(LOOKUP_RECORDS_MAX) {
                if slice.is_full() {
                    break;
                }
                let (key, value) = self.table.record(*place);
                slice.count(key, value);
                keys.push(key);
                values.push(value);
            }
            *done += keys.len();
            let old = cx.store.get_many(self.replica, &keys)?;
            for ((key, value), old) in keys.into_iter().zip(values).zip(old) {
                // Only a tree of files has proven that there is no record to hide. An engine may have lost it.
                let may_hide = !is_base && (old.is_some() || cx.store.file_trees().is_none());
                if let Some(old) = old {
                    sum.subtract(key, &old);
                    self.old_bytes += (key.len() + old.len()) as u64;
                    self.old_data_bytes += data_bytes(key, &old);
                }
                if let Some(value) = value {
                    sum.add(key, value);
                    self.new_bytes += (key.len() + value.len()) as u64;
                    self.new_data_bytes += data_bytes(key, value);
                }
                if value.is_some() || may_hide {
                    writer.push(key, value);
                }
            }
        }
        writer.flush(&mut cx.files)?;
        slice.report(step);
        if *done == self.order.len() {
            let footer = Footer { digest: sum.digest(&self.header), header: self.header.clone() };
            let description = writer.finish(&mut cx.files, footer.clone())?;
            if let Phase::Records { writer, .. } = std::mem::replace(&mut self.phase, Phase::Begin) {
                self.phase = Phase::Close(ClosingFile::for_tree(writer, description, &cx.store), Box::new(footer));
            }
        }
        Ok(())
    }

    fn durable<F, S>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
        description: FileDescription,
        footer: Footer,
    ) {
        let known =
            cx.replicas.get_mut(&self.replica).expect("a checkpoint was begun only for a replica that is loaded");
        let kind = if known.files.is_empty() { Kind::Base } else { Kind::Delta };
        let freed_bytes = self.old_bytes.saturating_sub(self.new_bytes);
        known.files.push(ChainFile { freed_bytes, ..ChainFile::new(description, kind, &footer) });
        known.footer = footer.clone();
        let data_bytes = (known.data_bytes + self.new_data_bytes).saturating_sub(self.old_data_bytes);
        known.data_bytes = data_bytes;
        known.assert_chain();
        step.events.push(CheckpointEvent::Durable { shard: self.shard, replica: self.replica, footer, data_bytes });
        self.phase = Phase::Insert { done: 0 };
    }

    fn insert<F, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        let Phase::Insert { done } = &mut self.phase else { return Ok(Progress::Done) };
        let mut slice = cx.slice();
        let mut changes = Vec::new();
        for place in &self.order[*done..] {
            if slice.is_full() {
                break;
            }
            let (key, value) = self.table.record(*place);
            slice.count(key, value);
            changes.push((key, value));
        }
        slice.report(step);
        if !changes.is_empty() {
            *done += changes.len();
            self.drop_finished_search(cx);
            let scrub = cx.scrubs.get_mut(&self.replica).map(|scrub| &mut scrub.tree);
            for scan in scrub.into_iter().chain(cx.searches.get_mut(&self.replica)) {
                scan.before_write(&cx.store, self.replica, &changes)?;
            }
            cx.store.write(self.replica, &changes)?;
            return Ok(Progress::More);
        }
        mark_tree(&cx.store, self.replica, self.header.index)?;
        Ok(self.inserted(cx, step))
    }

    fn drop_finished_search<F, S>(&self, cx: &mut WorkerContext<F, S>) {
        if self.header.strays_since == LogIndex(0) {
            // Another leader has finished the search.
            cx.searches.remove(&self.replica);
        }
    }

    /// Reports that the tree has all records.
    fn inserted<F, S>(&self, cx: &mut WorkerContext<F, S>, step: &mut StepReport) -> Progress {
        debug_assert!(
            matches!(self.phase, Phase::Insert { .. }),
            "records reach the tree only after their file is durable"
        );
        let index = self.header.index;
        if let Some(known) = cx.replicas.get_mut(&self.replica) {
            known.inserted = index;
        }
        step.events.push(CheckpointEvent::Inserted { shard: self.shard, replica: self.replica, index });
        Progress::Done
    }
}
