//! Writes a checkpoint by flushing a frozen memtable to a file, which is then attached to the replica's tree.
//!
//! During the write, the tree still holds the previous checkpoint's state. The new digest is computed incrementally
//! from the previous one, which requires the old record of each changed key. That record is read from the tree, unless
//! the [`HashCache`] has its hash.
//!
//! The file is written under a temporary name, fsynced, read back and renamed. The checkpoint is durable once the
//! rename is fsynced. The file is attached to the tree in that same step, so that no compaction can remove it first. A
//! replica's first checkpoint is a base.

use crate::{
    checkpoint::{
        chain::{
            ChainFile,
            hash_cache::{HashCache, HashedRecord, is_large_value},
            set_directory, sync_names,
        },
        format::{FileKind, closing::ClosingFile, file_writer::FileWriter, stored_index::StateSize},
        job::{CheckpointEvent, FileDescription},
        step::{CorruptFile, Progress, StepReport, TaskError},
        tasks::context::WorkerContext,
    },
    model::{
        level::Level,
        types::{ReplicaId, ShardId},
    },
    state::{
        memtable::{FrozenMemtable, RecordOffset},
        record::{Footer, StateHeader, digest::RecordSum, dropped::is_of_any, is_deletion_row},
    },
    storage::{
        disk::{DiskError, FileDisk, StoreError},
        file_tree::FileTrees,
    },
};

/// Maximum number of old records looked up per batch. Each value can be up to 1 MiB, and a batch returns all its values
/// together.
pub(crate) const LOOKUP_RECORDS_MAX: usize = 16;

/// Maximum size of a new delta file that is written compressed, counting its keys and values. Larger deltas stay
/// uncompressed until they are compacted.
///
/// Only sustained writes produce large deltas, and nearly all of those are compacted soon, so compressing them would
/// waste CPU just when it is scarce. A small delta is cheap to compress, and may stay on disk for a long time.
const COMPRESSED_DELTA_BYTES_MAX: usize = 512 * 1024;

pub(crate) struct WriteTask {
    shard: ShardId,
    replica: ReplicaId,
    table: FrozenMemtable,
    /// The offsets of the memtable's records, sorted by key. Computed when the write begins.
    order: Vec<RecordOffset>,
    header: StateHeader,
    /// The running total of the replica's state size. It starts at the previous checkpoint's size, and is updated as
    /// each record is written.
    size: StateSize,
    /// The replica's cache of record hashes, updated with the records written so far.
    hashes: Option<HashCache>,
    /// Total size in bytes of the large values written so far. A value counts as large if it is many times the size of
    /// its key's entry in the record hash cache.
    large_value_bytes: usize,
    phase: Phase,
}

/// A key that changed in the memtable, with its new value and the hashes of its old and new records.
struct Change<'a> {
    key: &'a [u8],
    value: Option<&'a [u8]>,
    new: Option<HashedRecord>,
    old: Option<HashedRecord>,
}

enum Phase {
    Begin,
    /// Writes the memtable's records to the file. `done` is the number of records processed so far.
    Records {
        writer: Box<FileWriter>,
        sum: RecordSum,
        done: usize,
    },
    Close(ClosingFile, Box<Footer>),
}

impl WriteTask {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, table: FrozenMemtable, header: StateHeader) -> Self {
        Self {
            shard,
            replica,
            table,
            order: Vec::new(),
            header,
            size: StateSize::default(),
            hashes: None,
            large_value_bytes: 0,
            phase: Phase::Begin,
        }
    }

    pub(crate) fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        match &mut self.phase {
            Phase::Begin => self.begin(cx)?,
            Phase::Records { .. } => self.write_records(cx, step)?,
            Phase::Close(closing, footer) => {
                closing.store_index(cx.store.as_ref(), self.replica, Some(self.size));
                if let Some(description) = closing.step(cx.files.as_mut(), step)? {
                    // The file is durable even if attaching it to the tree fails. So record and report the checkpoint
                    // first, and only then return the tree's error.
                    let footer = std::mem::take(footer);
                    let attached = closing.attach(cx.store.as_ref(), self.replica);
                    let saved_bytes = closing.writer.saved_bytes();
                    self.durable(cx, step, description, saved_bytes, *footer);
                    attached?;

                    let index = self.header.index;
                    step.events.push(CheckpointEvent::Inserted { shard: self.shard, replica: self.replica, index });
                    return Ok(Progress::Done);
                }
            }
        }
        Ok(Progress::More)
    }

    /// Aborts the checkpoint write and removes its unfinished file.
    pub(crate) fn abandon(&mut self, files: &mut dyn FileDisk) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records { writer, .. } => files.remove(&writer.unfinished_path()),
            Phase::Close(closing, _) => files.remove(&closing.writer.unfinished_path()),
            Phase::Begin => Ok(()),
        }
    }

    /// Builds the `NoSpace` event for a checkpoint write that ran out of disk space. The event contains the memtable
    /// and the state header, so that the replica can retry the write.
    pub(crate) fn no_space_event(&self) -> CheckpointEvent {
        let table = self.table.clone();
        let header = self.header.clone();
        CheckpointEvent::NoSpace { shard: self.shard, replica: self.replica, table, header }
    }

    pub(crate) fn failed(&self, reason: String) -> CheckpointEvent {
        CheckpointEvent::TreeFailed { shard: self.shard, replica: self.replica, reason }
    }

    fn begin(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        let Some(replica_files) = cx.replicas.get_mut(&self.replica).filter(|replica_files| replica_files.is_loaded)
        else {
            return Err(CorruptFile("the state was not loaded".to_owned()).into());
        };
        if self.header.index <= replica_files.footer.header.index {
            return Err(CorruptFile("the checkpoint is not above the one before".to_owned()).into());
        }

        // The first checkpoint creates the directories. Closing the file fsyncs only the innermost one, so fsync its
        // ancestors here.
        if replica_files.set == 0 {
            replica_files.set = 1;
        }
        let directory = set_directory(self.replica, replica_files.set);
        cx.files.create_directory(&directory)?;
        if replica_files.files.is_empty() {
            sync_names(cx.files.as_mut(), self.replica, replica_files.set)?;
        }

        self.order = self.table.order();
        let based_on = replica_files.files.last().map(|file| (file.index, file.digest));
        let stays_raw = based_on.is_some() && self.is_large();
        let compressed_block_bytes = if stays_raw { 0 } else { cx.compressed_block_bytes };
        let writer = Box::new(FileWriter::new(directory, &self.header, based_on, compressed_block_bytes));

        // The digest and size are updated incrementally from the previous checkpoint's, so only the changed records
        // have to be read.
        let sum = RecordSum::of_footer(replica_files.footer.digest, &replica_files.footer.header);
        self.size = replica_files.size();
        self.phase = Phase::Records { writer, sum, done: 0 };

        let empty = || HashCache::new(self.table.seed(), cx.large_value_factor);
        let hashes = replica_files.hashes.take().unwrap_or_else(empty);
        self.hashes = cx.has_memory_for_hashes().then_some(hashes);

        if stays_raw {
            cx.record_raw_delta();
        }
        Ok(())
    }

    /// Returns whether the records to write are larger in total than [`COMPRESSED_DELTA_BYTES_MAX`]. This sums the
    /// records instead of using the memtable's size, which includes overwritten records. Replicas with the same records
    /// must write identical files.
    fn is_large(&self) -> bool {
        let mut bytes = 0;
        self.order.iter().any(|place| {
            let (key, value) = self.table.record(*place);
            bytes += key.len() + value.map_or(0, <[u8]>::len);
            bytes > COMPRESSED_DELTA_BYTES_MAX
        })
    }

    fn write_records(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let Phase::Records { writer, sum, done } = &mut self.phase else { return Ok(()) };
        let dropped = self.header.dropped_since(&cx.replicas[&self.replica].footer.header);

        let mut budget = cx.step_budget();
        let mut changes = Vec::new();
        while !budget.is_full() && *done < self.order.len() {
            let (key, value) = self.table.record(self.order[*done]);
            budget.count(key, value);
            *done += 1;

            // A deletion row changes neither the digest nor the size, so the row that it replaces doesn't matter.
            if is_deletion_row(key) {
                changes.push(Change { key, value, new: None, old: None });
                continue;
            }

            let new = value.map(|value| hashed(sum, key, value));
            let old = self.hashes.as_mut().and_then(|hashes| hashes.replace(key, new));
            point!(OldRecordCached if old.is_some());
            changes.push(Change { key, value, new, old });
        }
        read_old_records(&mut changes, sum, cx.store.as_ref(), self.replica)?;

        // The digest is a sum of record hashes, so for each changed key, subtract the old record and add the new one.
        for Change { key, value, new, old } in changes {
            sum.replace(old.map_or(0, |old| old.hash), new.map_or(0, |new| new.hash));
            if let Some(old) = old {
                self.size.subtract(key, old.value_bytes);
            }
            if let Some(new) = new {
                self.size.add(key, new.value_bytes);
                if is_large_value(key, new.value_bytes, cx.large_value_factor) {
                    self.large_value_bytes += new.value_bytes;
                }
            }

            // Write a tombstone only if there is a record to shadow. Also omit the records of split children that this
            // checkpoint drops: if this file is the first base, no compaction would be triggered to remove them.
            if (value.is_some() || old.is_some()) && !is_of_any(dropped, key) {
                writer.push(key, value);
            }
        }

        writer.flush(cx.files.as_mut())?;
        budget.report(step);

        if *done == self.order.len() {
            // The records of dropped children were counted like any others, so subtract their recorded sums and sizes
            // once, at the end.
            sum.subtract_dropped(dropped);
            self.size.subtract_dropped(dropped);
            self.hashes.take_if(|hashes| !dropped.is_empty() || !hashes.fits(self.size.live_bytes));

            let footer = Footer { digest: sum.digest(&self.header), header: self.header.clone() };
            let description = writer.finish(cx.files.as_mut(), footer.clone())?;
            if let Phase::Records { writer, .. } = std::mem::replace(&mut self.phase, Phase::Begin) {
                self.phase =
                    Phase::Close(ClosingFile::for_tree(writer, description, cx.store.as_ref()), Box::new(footer));
            }
        }
        Ok(())
    }

    fn durable(
        &mut self,
        cx: &mut WorkerContext,
        step: &mut StepReport,
        description: FileDescription,
        saved_bytes: u64,
        footer: Footer,
    ) {
        let replica_files =
            cx.replicas.get_mut(&self.replica).expect("a checkpoint was begun only for a replica that is loaded");
        let kind = if replica_files.files.is_empty() { FileKind::Base } else { FileKind::Delta };
        replica_files
            .files
            .push(ChainFile { size: Some(self.size), ..ChainFile::new(description, saved_bytes, kind, &footer) });
        point!(ChainOfTwoFormats if replica_files.files.len() > 1 && replica_files.footer.header.level < Level::COMPRESSION && footer.header.level >= Level::COMPRESSION);
        replica_files.footer = footer.clone();
        replica_files.hashes = self.hashes.take();
        replica_files.has_large_values = 2 * self.large_value_bytes > self.table.bytes();

        let data_bytes = self.size.data_bytes;
        replica_files.assert_chain();
        step.events.push(CheckpointEvent::Durable { shard: self.shard, replica: self.replica, footer, data_bytes });
    }
}

fn hashed(sum: &mut RecordSum, key: &[u8], value: &[u8]) -> HashedRecord {
    HashedRecord { hash: sum.record_hash(key, value), value_bytes: value.len() }
}

/// Sets each change's `old` field, the hash of the record that it overwrites, unless the hash cache already supplied
/// it. The overwritten records are read through the replica's key index.
fn read_old_records(
    changes: &mut [Change<'_>],
    sum: &mut RecordSum,
    store: &dyn FileTrees,
    tree: ReplicaId,
) -> Result<(), StoreError> {
    let mut missed: Vec<_> =
        changes.iter_mut().filter(|change| change.old.is_none() && !is_deletion_row(change.key)).collect();
    let keys: Vec<_> = missed.iter().map(|change| change.key).collect();

    // If values are large, the tree may return results for only the first few keys.
    let mut done = 0;
    while done < keys.len() {
        for old in store.get_first(tree, &keys[done..])? {
            missed[done].old = old.map(|old| hashed(sum, keys[done], &old));
            done += 1;
        }
    }
    Ok(())
}
