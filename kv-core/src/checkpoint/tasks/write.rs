//! Writes a checkpoint: a frozen memtable becomes a file, which the tree then reads.
//!
//! The tree still has the state of the previous checkpoint. The old record of a changed key is read from it, to
//! compute the new digest from the previous one, unless the [`HashCache`] has that record.
//!
//! The file is written under a temporary name, synced, read back, and renamed, and the rename is synced: then the
//! checkpoint is durable. The tree gets the file in the same step, so that no merge can take the file away before. The
//! first checkpoint of a replica is a base.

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
        record::{Footer, StateHeader, digest::RecordSum, dropped::is_of_any},
    },
    storage::{
        disk::{DiskError, FileDisk, StoreError},
        file_tree::FileTrees,
    },
};

/// Number of old records that are read at once. Values may have 1 MiB each, and are all returned at once.
pub(crate) const LOOKUP_RECORDS_MAX: usize = 16;

/// A delta with more bytes of keys and values stays raw until it is merged.
///
/// Only sustained writes make such deltas. All but the last few are merged soon, so compressing them would waste CPU
/// when it is scarce. A small delta costs little CPU, and may stay for long.
const COMPRESSED_DELTA_BYTES_MAX: usize = 512 * 1024;

pub(crate) struct WriteTask {
    shard: ShardId,
    replica: ReplicaId,
    table: FrozenMemtable,
    /// The positions of its records, ordered by key; made when the checkpoint begins.
    order: Vec<RecordOffset>,
    header: StateHeader,
    /// The size of the state with the records written so far.
    size: StateSize,
    /// The replica's cache, with the records written so far.
    hashes: Option<HashCache>,
    /// The bytes of their long values.
    large_value_bytes: usize,
    phase: Phase,
}

/// A key of the memtable, with its record after and before the checkpoint.
struct Change<'a> {
    key: &'a [u8],
    value: Option<&'a [u8]>,
    new: Option<HashedRecord>,
    old: Option<HashedRecord>,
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
                    // The file is durable even if the tree can't take it. So the checkpoint is recorded and reported
                    // first, and only then a failure of the tree.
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

    /// Removes the unfinished file.
    pub(crate) fn abandon(&mut self, files: &mut dyn FileDisk) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records { writer, .. } => files.remove(&writer.unfinished_path()),
            Phase::Close(closing, _) => files.remove(&closing.writer.unfinished_path()),
            Phase::Begin => Ok(()),
        }
    }

    /// Returns the memtable and the header, so that the checkpoint can be tried again.
    pub(crate) fn no_space_event(&self) -> CheckpointEvent {
        let table = self.table.clone();
        let header = self.header.clone();
        CheckpointEvent::NoSpace { shard: self.shard, replica: self.replica, table, header }
    }

    pub(crate) fn failed(&self, reason: String) -> CheckpointEvent {
        CheckpointEvent::TreeFailed { shard: self.shard, replica: self.replica, reason }
    }

    fn begin(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        let Some(known) = cx.replicas.get_mut(&self.replica).filter(|known| known.is_loaded) else {
            return Err(CorruptFile("the state was not loaded".to_owned()).into());
        };
        if self.header.index <= known.footer.header.index {
            return Err(CorruptFile("the checkpoint is not above the one before".to_owned()).into());
        }

        // The first checkpoint creates the directories. Closing the file syncs only the innermost one, so the names
        // above it are synced here.
        if known.set == 0 {
            known.set = 1;
        }
        let directory = set_directory(self.replica, known.set);
        cx.files.create_directory(&directory)?;
        if known.files.is_empty() {
            sync_names(cx.files.as_mut(), self.replica, known.set)?;
        }

        self.order = self.table.order();
        let based_on = known.files.last().map(|file| (file.index, file.digest));
        let stays_raw = based_on.is_some() && self.is_large();
        let compressed_block_bytes = if stays_raw { 0 } else { cx.compressed_block_bytes };
        let writer = Box::new(FileWriter::new(directory, &self.header, based_on, compressed_block_bytes));

        // Digest and size go on from those of the previous checkpoint, so only the changed records have to be read.
        let sum = RecordSum::of_footer(known.footer.digest, &known.footer.header);
        self.size = known.size();
        self.phase = Phase::Records { writer, sum, done: 0 };

        let empty = || HashCache::new(self.table.seed(), cx.large_value_factor);
        let hashes = known.hashes.take().unwrap_or_else(empty);
        self.hashes = cx.has_memory_for_hashes().then_some(hashes);

        if stays_raw {
            cx.record_raw_delta();
        }
        Ok(())
    }

    /// Whether the records exceed [`COMPRESSED_DELTA_BYTES_MAX`]. The memtable's own size would not do: it counts
    /// replaced records too, and replicas with the same records must write the same file.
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

        let mut slice = cx.slice();
        let mut changes = Vec::new();
        while !slice.is_full() && *done < self.order.len() {
            let (key, value) = self.table.record(self.order[*done]);
            slice.count(key, value);
            *done += 1;

            let new = value.map(|value| hashed(sum, key, value));
            let old = self.hashes.as_mut().and_then(|hashes| hashes.replace(key, new));
            point!(OldRecordCached if old.is_some());
            changes.push(Change { key, value, new, old });
        }
        read_old_records(&mut changes, sum, cx.store.as_ref(), self.replica)?;

        // The digest is a sum over the records, so each changed key takes its old record out and adds its new one.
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

            // A tombstone is needed only where it has a record to hide. Records of a child that this checkpoint drops
            // are left out too: if the file is the first base, no merge would become due to remove them.
            if (value.is_some() || old.is_some()) && !is_of_any(dropped, key) {
                writer.push(key, value);
            }
        }

        writer.flush(cx.files.as_mut())?;
        slice.report(step);

        if *done == self.order.len() {
            // The records of dropped children were counted like all others, so their listed sums and sizes come out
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
        let known =
            cx.replicas.get_mut(&self.replica).expect("a checkpoint was begun only for a replica that is loaded");
        let kind = if known.files.is_empty() { FileKind::Base } else { FileKind::Delta };
        known
            .files
            .push(ChainFile { size: Some(self.size), ..ChainFile::new(description, saved_bytes, kind, &footer) });
        point!(ChainOfTwoFormats if known.files.len() > 1 && known.footer.header.level < Level::COMPRESSION && footer.header.level >= Level::COMPRESSION);
        known.footer = footer.clone();
        known.hashes = self.hashes.take();
        known.has_large_values = 2 * self.large_value_bytes > self.table.bytes();

        let data_bytes = self.size.data_bytes;
        known.assert_chain();
        step.events.push(CheckpointEvent::Durable { shard: self.shard, replica: self.replica, footer, data_bytes });
    }
}

fn hashed(sum: &mut RecordSum, key: &[u8], value: &[u8]) -> HashedRecord {
    HashedRecord { hash: sum.record_hash(key, value), value_bytes: value.len() }
}

/// Reads from a tree the old records that the cache did not have.
fn read_old_records(
    changes: &mut [Change<'_>],
    sum: &mut RecordSum,
    store: &dyn FileTrees,
    tree: ReplicaId,
) -> Result<(), StoreError> {
    let mut missed: Vec<_> = changes.iter_mut().filter(|change| change.old.is_none()).collect();
    let keys: Vec<_> = missed.iter().map(|change| change.key).collect();

    // The tree may answer for only the first few keys, if their values are large.
    let mut done = 0;
    while done < keys.len() {
        for old in store.get_first(tree, &keys[done..])? {
            missed[done].old = old.map(|old| hashed(sum, keys[done], &old));
            done += 1;
        }
    }
    Ok(())
}
