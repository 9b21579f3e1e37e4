//! Writes a checkpoint: a frozen table becomes a file, whose records are then inserted into the tree.
//!
//! The tree still has the state of the previous checkpoint. The old record of every changed key is read from it, to
//! compute the new digest from the previous one. The file is written under a temporary name, synced, read back, and
//! renamed, and the rename is synced: then the checkpoint is durable. Only after that are the records inserted into the
//! tree, so that the tree never has a record that is in no file. The first checkpoint of a replica is a base.
//!
//! A [tree of files](crate::storage::file_tree) gets the new file instead of its records. That happens in the step in which the
//! checkpoint becomes durable, so that no merge can take the file away before.

use std::collections::VecDeque;

use crate::{
    checkpoint::{
        chain::{ChainFile, set_directory, sync_names},
        context::{Context, Failure, Progress, Slice, Step},
        format::{
            Kind,
            file_reader::{Damaged, FileReader},
            file_writer::FileWriter,
        },
        job::{CheckpointEvent, FileDescription},
        tree::mark_tree,
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    state::{
        digest::RecordSum,
        record::{Footer, FrozenTable, Place, StateHeader, data_bytes},
    },
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk, StateStore, StoreError},
        file_tree::IndexPlan,
    },
};

/// Number of old records that are read at once. Values may have 1 MiB each, and are all returned at once.
pub(in crate::checkpoint) const LOOKUP_RECORDS_MAX: usize = 16;

pub(in crate::checkpoint) struct WriteTask {
    shard: ShardId,
    replica: ReplicaId,
    table: FrozenTable,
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
    pub(in crate::checkpoint) fn new(
        shard: ShardId,
        replica: ReplicaId,
        table: FrozenTable,
        header: StateHeader,
    ) -> Self {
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

    pub(in crate::checkpoint) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(in crate::checkpoint) fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub(in crate::checkpoint) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut Context<F, S>,
        step: &mut Step,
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
    pub(in crate::checkpoint) fn abandon<F: FileDisk>(&mut self, files: &mut F) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records { writer, .. } => files.remove(&writer.unfinished_path()),
            Phase::Close(closing, _) => files.remove(&closing.writer.unfinished_path()),
            Phase::Begin | Phase::Insert { .. } => Ok(()),
        }
    }

    /// Returns the table and the header, so that the checkpoint can be tried again.
    pub(in crate::checkpoint) fn no_room(&self) -> CheckpointEvent {
        let (table, header) = (self.table.clone(), self.header.clone());
        CheckpointEvent::NoRoom { shard: self.shard, replica: self.replica, table, header }
    }

    pub(in crate::checkpoint) fn failed(&self, reason: String) -> CheckpointEvent {
        CheckpointEvent::TreeFailed { shard: self.shard, replica: self.replica, reason }
    }

    fn begin<F: FileDisk, S: StateStore>(&mut self, cx: &mut Context<F, S>) -> Result<(), Failure> {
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

    fn records<F: FileDisk, S: StateStore>(&mut self, cx: &mut Context<F, S>, step: &mut Step) -> Result<(), Failure> {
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

    fn durable<F, S>(&mut self, cx: &mut Context<F, S>, step: &mut Step, description: FileDescription, footer: Footer) {
        let known =
            cx.replicas.get_mut(&self.replica).expect("a checkpoint was begun only for a replica that is loaded");
        let kind = if known.files.is_empty() { Kind::Base } else { Kind::Delta };
        let freed_bytes = self.old_bytes.saturating_sub(self.new_bytes);
        known.files.push(ChainFile { freed_bytes, ..ChainFile::new(description, kind, &footer) });
        known.footer = footer.clone();
        let data_bytes = (known.data_bytes + self.new_data_bytes).saturating_sub(self.old_data_bytes);
        known.data_bytes = data_bytes;
        step.events.push(CheckpointEvent::Durable { shard: self.shard, replica: self.replica, footer, data_bytes });
        self.phase = Phase::Insert { done: 0 };
    }

    fn insert<F, S: StateStore>(&mut self, cx: &mut Context<F, S>, step: &mut Step) -> Result<Progress, Failure> {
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

    fn drop_finished_search<F, S>(&self, cx: &mut Context<F, S>) {
        if self.header.leftovers_since == LogIndex(0) {
            // Another leader has finished the search.
            cx.searches.remove(&self.replica);
        }
    }

    /// Reports that the tree has all records.
    fn inserted<F, S>(&self, cx: &mut Context<F, S>, step: &mut Step) -> Progress {
        let index = self.header.index;
        if let Some(known) = cx.replicas.get_mut(&self.replica) {
            known.inserted = index;
        }
        step.events.push(CheckpointEvent::Inserted { shard: self.shard, replica: self.replica, index });
        Progress::Done
    }
}

/// A complete file that still has to be synced, read back and renamed.
pub(in crate::checkpoint) struct ClosingFile {
    pub(in crate::checkpoint) writer: Box<FileWriter>,
    description: FileDescription,
    steps: VecDeque<Close>,
    reader: Option<Box<FileReader>>,
    /// Present if the file is indexed while it is read back.
    plan: Option<IndexPlan>,
}

#[derive(Clone, Copy)]
enum Close {
    Sync,
    ReadBack,
    Name,
    SyncName,
}

impl ClosingFile {
    pub(in crate::checkpoint) fn new(writer: Box<FileWriter>, description: FileDescription) -> Self {
        let steps = [Close::Sync, Close::ReadBack, Close::Name, Close::SyncName].into();
        Self { writer, description, steps, reader: None, plan: None }
    }

    /// The same for a file that a tree may have to read.
    pub(in crate::checkpoint) fn for_tree(
        writer: Box<FileWriter>,
        description: FileDescription,
        store: &impl StateStore,
    ) -> Self {
        let plan = store.file_trees().map(|trees| trees.plan(description.bytes));
        Self { plan, ..Self::new(writer, description) }
    }

    /// Gives the durable file to its tree. Returns `false` if the tree is not one of files.
    pub(in crate::checkpoint) fn attach(
        &mut self,
        store: &impl StateStore,
        tree: ReplicaId,
    ) -> Result<bool, StoreError> {
        let Some(trees) = store.file_trees() else { return Ok(false) };
        let index = self.reader.as_mut().and_then(|reader| reader.take_index());
        trees.attach(tree, &self.writer.path(), index.expect("the file was read back, with a plan"))?;
        Ok(true)
    }

    /// Runs one step. Returns the file's description once it is durable under its final name.
    pub(in crate::checkpoint) fn step<F: FileDisk>(
        &mut self,
        files: &mut F,
        step: &mut Step,
    ) -> Result<Option<FileDescription>, DiskError> {
        match self.steps.front() {
            Some(Close::Sync) => files.sync(&self.writer.unfinished_path())?,
            Some(Close::ReadBack) => {
                // If synced data does not read back, the disk can't be trusted at all.
                let is_end = self.read_back(files, step).map_err(|Damaged(what)| {
                    DiskError::new(DiskErrorKind::Io, format!("a file just written does not read back: {what}"))
                })?;
                if !is_end {
                    return Ok(None);
                }
            }
            Some(Close::Name) => files.rename(&self.writer.unfinished_path(), &self.writer.path())?,
            Some(Close::SyncName) => files.sync_directory(self.writer.directory())?,
            None => {}
        }
        self.steps.pop_front();
        Ok(self.steps.is_empty().then(|| self.description.clone()))
    }

    fn read_back<F: FileDisk>(&mut self, files: &mut F, step: &mut Step) -> Result<bool, Damaged> {
        if self.reader.is_none() {
            let path = self.writer.unfinished_path();
            let name = path.rsplit('/').next().unwrap_or_default();
            let reader = FileReader::open_to_index(files, self.writer.directory(), name, self.plan)?;
            let found = &reader.end().description;
            if (found.bytes, found.hash) != (self.description.bytes, self.description.hash) {
                return Err(Damaged(format!("{path} is another file")));
            }
            self.reader = Some(Box::new(reader));
        }
        let reader = self.reader.as_mut().expect("it was opened above");
        let mut slice = Slice::default();
        while !slice.is_full() {
            let Some((key, value)) = reader.advance(files)? else { break };
            slice.count(&key, value.as_deref());
        }
        slice.report(step);
        Ok(!slice.is_full() && reader.head().is_none())
    }
}
