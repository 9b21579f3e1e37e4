//! Compacts adjacent files of a replica: either a base and deltas into a new base, or several deltas into one delta.
//! The [policy](crate::checkpoint::chain::compaction_policy) chooses the files.
//!
//! An output delta has the name of its newest input, and replaces that file by a rename. A single step renames the
//! output, attaches it to the tree and removes the inputs. Other tasks therefore see either the old files or the new
//! one, and the compaction can be aborted until that step.
//!
//! For a new base, the digest is recomputed from all records and compared with the digest that was maintained
//! incrementally from delta to delta. A mismatch means that either a file is wrong or the tree that supplied the old
//! records was, and nothing is replaced. Deltas alone can't be checked against a digest: each is verified by its file
//! hash, and their combined contents by the next verification or major compaction.
//!
//! Checkpoints written during a compaction don't have to wait for it, because the output holds the same state as the
//! newest input.
//!
//! # Tombstones
//!
//! A base has no tombstones. A delta needs a tombstone only if the key exists in the state that the delta is based on.
//! Any other tombstone would only slow down scans until the next major compaction. Omitting it is invisible to readers,
//! because a delta is only ever applied to exactly that state. A compaction of deltas decides by the key's oldest
//! record among its inputs:
//!
//! - If that is a value, the key is looked up in the files below the inputs. The tombstone is dropped if it is absent.
//! - If that is a tombstone, it is kept without a lookup, so a mass delete costs no extra reads. A checkpoint writes a
//!   tombstone only for an existing key. Older releases and split copies can write unneeded ones, which stay until the
//!   next major compaction.
//!
//! The lookups are exact rather than stopping at the Bloom filters, whose seeds differ between nodes. Replicas that
//! compact the same inputs therefore write identical files, which transfers and backups can reuse.
//!
//! Invariant: no file is replaced while a dropped tombstone depends on an unchecked index. An index that was corrupted
//! in memory can miss a key, and dropping that key's tombstone would durably resurrect it. So after a tombstone is
//! dropped, whichever compaction of the replica finishes next verifies the checksums of the in-memory indexes before it
//! replaces any file. That may be the compaction in the other slot, which is about to discard the very indexes that the
//! lookups used. The check reads no files, but it covers all of the replica's indexes, so it is skipped otherwise.

use std::ops::Range;

use crate::{
    checkpoint::{
        chain::{ChainFile, names, replica_files::ReplicaFiles},
        format::{
            FileKind,
            closing::ClosingFile,
            file_writer::FileWriter,
            merged_reader::{MergedReader, MergedRecord},
            stored_index::StateSize,
        },
        step::{CorruptFile, Progress, StepBudget, StepReport, TaskError},
        tasks::context::WorkerContext,
    },
    model::types::{Digest, LogIndex, ReplicaId},
    state::record::Footer,
    storage::disk::{DiskError, DiskErrorKind, FileDisk, StoreError},
};

pub(crate) struct CompactionTask {
    replica: ReplicaId,
    directory: String,
    inputs: Vec<ChainFile>,
    /// The log index and digest of the checkpoint that the oldest input file is a delta against. `None` for a major
    /// compaction, whose oldest input is the base.
    based_on: Option<(LogIndex, Digest)>,
    /// The size of the state at the newest input's checkpoint, if known.
    size: Option<StateSize>,
    /// The footer of the newest input file. Set once the inputs are opened.
    footer: Footer,
    /// The records of the current batch that are not written yet, because the first of them is a tombstone that awaits
    /// its lookup. No further batch is read until this is empty.
    pending: Vec<MergedRecord>,
    phase: Phase,
}

enum Phase {
    Open,
    Records(MergedReader, Box<FileWriter>),
    Close(ClosingFile),
}

impl CompactionTask {
    /// Creates a task that compacts the files at positions `positions` in the replica's chain.
    pub(crate) fn new(replica: ReplicaId, replica_files: &ReplicaFiles, positions: Range<usize>) -> Self {
        let based_on = replica_files.files[..positions.start].last().map(|file| (file.index, file.digest));
        let directory = replica_files.directory(replica);
        let inputs = replica_files.files[positions].to_vec();
        let size = inputs.last().and_then(|newest| newest.size);
        let task = Self {
            replica,
            directory,
            inputs,
            based_on,
            size,
            footer: Footer::default(),
            pending: Vec::new(),
            phase: Phase::Open,
        };
        debug_assert!(
            !task.removes(replica_files.confirmed),
            "a merge never takes confirmed and unconfirmed files together"
        );
        task
    }

    /// Returns the checkpoint indexes of the oldest and newest input files.
    pub(crate) fn sources(&self) -> (LogIndex, LogIndex) {
        (self.inputs[0].index, self.inputs[self.inputs.len() - 1].index)
    }

    pub(crate) fn is_major(&self) -> bool {
        self.based_on.is_none()
    }

    /// Returns the number of bytes written to the output file so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        match &self.phase {
            Phase::Open => 0,
            Phase::Records(_, writer) => writer.written_bytes(),
            Phase::Close(closing) => closing.writer.written_bytes(),
        }
    }

    /// Returns whether the compaction eliminates `checkpoint`, so that no file will represent that checkpoint
    /// afterwards.
    pub(crate) fn removes(&self, checkpoint: LogIndex) -> bool {
        let (oldest, newest) = self.sources();
        (oldest..newest).contains(&checkpoint)
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        match &mut self.phase {
            Phase::Open => {
                let merged_reader = MergedReader::open(cx.files.as_mut(), &self.directory, &names(&self.inputs))?;

                // An input that was swapped for another intact file would pass its own hash check, and deltas alone
                // have no digest to reveal the swap. So check that these are the files that the worker expects.
                let found = merged_reader.readers().iter().map(|reader| &reader.trailer().description);
                if !found.eq(self.inputs.iter().map(|file| &file.description)) {
                    return Err(CorruptFile(format!("files in {} have changed", self.directory)).into());
                }

                let newest = merged_reader
                    .readers()
                    .last()
                    .ok_or_else(|| CorruptFile("there is nothing to merge".to_owned()))?;
                self.footer = newest.trailer().footer.footer.clone();
                let writer = FileWriter::new(
                    self.directory.clone(),
                    &self.footer.header,
                    self.based_on,
                    cx.compressed_block_bytes,
                );
                self.phase = Phase::Records(merged_reader, Box::new(writer));
            }
            Phase::Records(..) => self.write_records(cx, step)?,
            // The last two closing steps run together in `replace_inputs`, so that no other task sees the renamed file
            // before it is in the chain.
            Phase::Close(closing) if !closing.is_read_back() => drop(closing.step(cx.files.as_mut(), step)?),
            Phase::Close(_) => return self.replace_inputs(cx, step).map(|()| Progress::Done),
        }
        Ok(Progress::More)
    }

    /// Replaces the compaction's input files with its output file: on disk, in the replica's file list, and in the key
    /// index.
    fn replace_inputs(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let Phase::Close(closing) = &mut self.phase else { return Ok(()) };
        cx.check_indexes_if_needed(self.replica)?;

        // Other threads read the inputs until the tree has the new file, but the rename may replace the newest input
        // before then. Keep the inputs open so that they stay readable.
        let mut old: Vec<_> = names(&self.inputs).iter().map(|name| format!("{}/{name}", self.directory)).collect();
        old.iter().for_each(|path| cx.store.keep_open(self.replica, path));

        closing.store_index(cx.store.as_ref(), self.replica, self.size);
        closing.step(cx.files.as_mut(), step)?;

        // The rename may have replaced an input, so the compaction can no longer be aborted. From here on, even a full
        // disk terminates the process.
        let synced =
            closing.step(cx.files.as_mut(), step).map_err(|error| DiskError::new(DiskErrorKind::Io, error.message));
        let description = synced?.expect("the sync of the name is the last step");

        let kind = if self.based_on.is_some() { FileKind::Delta } else { FileKind::Base };
        let file = ChainFile {
            size: self.size,
            ..ChainFile::new(description, closing.writer.saved_bytes(), kind, &self.footer)
        };
        let replica_files =
            cx.replicas.get_mut(&self.replica).expect("the merge of a replica that is loaded again is abandoned");
        point!(MajorCompactionDone if kind == FileKind::Base);
        point!(DeltasCompacted if kind == FileKind::Delta && file.index > replica_files.confirmed);
        point!(SimilarDeltasCompacted if kind == FileKind::Delta && file.index <= replica_files.confirmed);

        // A major compaction has checked all records against the digest, which is all that a verification would do.
        if kind == FileKind::Base {
            replica_files.record_verified(file.index);
        }

        // Look up the inputs again, because a compaction in the other slot may have shifted their position in the
        // chain.
        let first = replica_files.files.iter().position(|file| file.index == self.inputs[0].index);
        let first = first.expect("only a merge takes files away, and no two merges share one");
        assert!(replica_files.files[first..].starts_with(&self.inputs), "the sources of a merge stay as they are");
        replica_files.files.splice(first..first + self.inputs.len(), [file]);
        replica_files.assert_chain();
        closing.attach(cx.store.as_ref(), self.replica)?;

        // Remove the inputs last, once the output is durable and the tree reads from it. An output delta has the path
        // of its newest input, so keep that path.
        cx.store.retain_indexes(self.replica, &|hash| self.inputs.iter().all(|file| file.description.hash != hash));
        old.retain(|path| *path != closing.writer.path());
        Ok(cx.offers.remove_unless_offered(cx.files.as_mut(), old)?)
    }

    fn write_records(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let Phase::Records(merged_reader, writer) = &mut self.phase else { return Ok(()) };
        let mut budget = cx.step_budget();

        // A step either reads one batch of records or performs one batch of lookups, so that its work stays bounded.
        let mut is_end = false;
        match self.based_on {
            Some((below, _)) if !self.pending.is_empty() => {
                drop_unneeded_tombstones(&mut self.pending, cx, self.replica, below, &mut budget)?;
            }
            _ => {
                is_end =
                    merged_reader.visit_batch(cx.files.as_mut(), &mut budget, |record| self.pending.push(record))?
            }
        }

        let awaits_lookup = |record: &MergedRecord| record.may_be_short_lived && self.based_on.is_some();
        let ready = self.pending.iter().position(awaits_lookup).unwrap_or(self.pending.len());
        for MergedRecord { key, value, .. } in self.pending.drain(..ready) {
            // The horizon is that of the newest input, so equal inputs give equal files. A row in an older file may
            // reappear, but it has a lower place and is forgotten too.
            if value.as_ref().is_some_and(|row| self.footer.header.is_forgotten(&key, row)) {
                point!(ForgottenRowDropped);
                continue;
            }

            // A base needs no tombstones, since there are no older records to shadow.
            if value.is_some() || self.based_on.is_some() {
                writer.push(&key, value.as_deref());
            }
        }
        writer.flush(cx.files.as_mut())?;
        budget.report(step);
        if !is_end || !self.pending.is_empty() {
            return Ok(());
        }

        // Only a whole chain can be checked against a digest. Check before finishing the file, so that a wrong base
        // never replaces its inputs.
        if self.based_on.is_none() {
            merged_reader.verify()?;
            self.size = Some(merged_reader.size());
        }

        let description = writer.finish(cx.files.as_mut(), self.footer.clone())?;
        if let Phase::Records(_, writer) = std::mem::replace(&mut self.phase, Phase::Open) {
            self.phase = Phase::Close(ClosingFile::for_tree(writer, description, cx.store.as_ref()));
        }
        Ok(())
    }

    /// Aborts the compaction and removes its unfinished output file. An output that already has its final name is kept.
    pub(crate) fn abandon(&self, files: &mut dyn FileDisk) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records(_, writer) => files.remove(&writer.unfinished_path()),
            Phase::Close(closing) => files.remove(&closing.writer.unfinished_path()),
            Phase::Open => Ok(()),
        }
    }
}

/// Looks up the keys in `records` that may be short-lived in the replica's checkpoint at log index `below`. Removes the
/// tombstones of the keys that are absent there, and clears `may_be_short_lived` for the others. If the values are
/// large, one call handles only the first few keys.
fn drop_unneeded_tombstones(
    records: &mut Vec<MergedRecord>,
    cx: &mut WorkerContext,
    replica: ReplicaId,
    below: LogIndex,
    budget: &mut StepBudget,
) -> Result<(), StoreError> {
    let keys: Vec<_> =
        records.iter().filter(|record| record.may_be_short_lived).map(|record| &record.key[..]).collect();
    let existed = cx.store.existed_at(replica, below, &keys)?;
    keys.iter().take(existed.len()).for_each(|key| budget.count(key, None));

    point!(ShadowingTombstoneKept if existed.contains(&true));
    if existed.contains(&false) {
        point!(UnneededTombstoneDropped);
        cx.replicas.entry(replica).and_modify(|replica_files| replica_files.needs_index_check = true);
    }

    let mut existed = existed.into_iter();
    records.retain_mut(|record| {
        if record.may_be_short_lived
            && let Some(is_needed) = existed.next()
        {
            record.may_be_short_lived = false;
            return is_needed;
        }
        true
    });
    Ok(())
}
