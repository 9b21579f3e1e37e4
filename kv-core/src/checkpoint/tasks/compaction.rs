//! Merges adjacent files of a replica: a base and deltas into a new base, or deltas into one delta. The
//! [policy](crate::checkpoint::chain::compaction_policy) says which.
//!
//! A merged delta has the name of its newest source, and replaces that by a rename. One step renames the new file, gives
//! it to the tree and removes the sources. So other tasks see either the old files or the new one, and until then the
//! merge can be abandoned.
//!
//! For a new base, the digest is computed from all records and compared with the one that was updated from delta to
//! delta. If they differ, a file is wrong, or the tree from which old records were read, and nothing is replaced.
//! Deltas alone have no digest of their own: each is verified by its hash, and their sum by the next proof or the next
//! base. Checkpoints that are written during a merge need not wait, because the merged file holds the same state as the
//! newest of its sources.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::{ChainFile, names, replica_files::ReplicaFiles},
        format::{
            FileKind, closing::ClosingFile, file_writer::FileWriter, merged_reader::MergedReader,
            stored_index::StateSize,
        },
        step::{CorruptFile, Progress, StepReport, TaskError},
        tasks::context::WorkerContext,
    },
    model::types::{Digest, LogIndex, ReplicaId},
    state::record::Footer,
    storage::disk::{DiskError, DiskErrorKind, FileDisk},
};

pub(crate) struct CompactionTask {
    replica: ReplicaId,
    directory: String,
    inputs: Vec<ChainFile>,
    /// The state that the first of them is based on, if they are deltas.
    based_on: Option<(LogIndex, Digest)>,
    /// The size of the state that they lead to.
    size: Option<StateSize>,
    /// The footer of the newest, known once they are open.
    footer: Footer,
    phase: Phase,
}

enum Phase {
    Open,
    Records(MergedReader, Box<FileWriter>),
    Close(ClosingFile),
}

impl CompactionTask {
    /// Merges this range of a replica's files.
    pub(crate) fn new(replica: ReplicaId, known: &ReplicaFiles, places: Range<usize>) -> Self {
        let based_on = known.files[..places.start].last().map(|file| (file.index, file.digest));
        let directory = known.directory(replica);
        let inputs = known.files[places].to_vec();
        let size = inputs.last().and_then(|newest| newest.size);
        let task = Self { replica, directory, inputs, based_on, size, footer: Footer::default(), phase: Phase::Open };
        debug_assert!(!task.removes(known.confirmed), "a merge never takes confirmed and unconfirmed files together");
        task
    }

    /// The checkpoints of its oldest and its newest source.
    pub(crate) fn sources(&self) -> (LogIndex, LogIndex) {
        (self.inputs[0].index, self.inputs[self.inputs.len() - 1].index)
    }

    pub(crate) fn is_major(&self) -> bool {
        self.based_on.is_none()
    }

    /// The bytes that it has written so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        match &self.phase {
            Phase::Open => 0,
            Phase::Records(_, writer) => writer.written_bytes(),
            Phase::Close(closing) => closing.writer.written_bytes(),
        }
    }

    /// Whether a split child was dropped since its oldest source.
    pub(crate) fn follows_a_drop(&self) -> bool {
        self.inputs[0].dropped_children < self.inputs[self.inputs.len() - 1].dropped_children
    }

    /// Whether no file will hold this checkpoint after the merge.
    pub(crate) fn removes(&self, checkpoint: LogIndex) -> bool {
        let (oldest, newest) = self.sources();
        (oldest..newest).contains(&checkpoint)
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        match &mut self.phase {
            Phase::Open => {
                let merged_reader = MergedReader::open(cx.files.as_mut(), &self.directory, &names(&self.inputs))?;

                // A source that was exchanged for another intact file would pass its own hash, and deltas alone have no
                // digest that would show it. So the files must be the ones that the worker knows.
                let found = merged_reader.readers().iter().map(|reader| &reader.end().description);
                if !found.eq(self.inputs.iter().map(|file| &file.description)) {
                    return Err(CorruptFile(format!("files in {} have changed", self.directory)).into());
                }

                let newest = merged_reader
                    .readers()
                    .last()
                    .ok_or_else(|| CorruptFile("there is nothing to merge".to_owned()))?;
                self.footer = newest.end().footer.footer.clone();
                let writer = FileWriter::new(
                    self.directory.clone(),
                    &self.footer.header,
                    self.based_on,
                    cx.compressed_block_bytes,
                );
                self.phase = Phase::Records(merged_reader, Box::new(writer));
            }
            Phase::Records(..) => self.write_records(cx, step)?,
            // The last two steps of closing run together in `switch`, so that no other task sees the renamed file
            // before the chain has it.
            Phase::Close(closing) if !closing.is_read_back() => drop(closing.step(cx.files.as_mut(), step)?),
            Phase::Close(_) => return self.replace_inputs(cx, step).map(|()| Progress::Done),
        }
        Ok(Progress::More)
    }

    /// Puts the new file in the place of its sources.
    fn replace_inputs(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let Phase::Close(closing) = &mut self.phase else { return Ok(()) };

        // Other threads read the sources until the tree has the new file, and the rename may take the name of the
        // newest source before that. Open files stay readable.
        let mut old: Vec<_> = names(&self.inputs).iter().map(|name| format!("{}/{name}", self.directory)).collect();
        old.iter().for_each(|path| cx.store.keep_open(self.replica, path));

        closing.store_index(cx.store.as_ref(), self.replica, self.size);
        closing.step(cx.files.as_mut(), step)?;

        // The rename may have replaced a source, so the merge can't be abandoned any more. From here on even a full
        // disk stops the process.
        let synced =
            closing.step(cx.files.as_mut(), step).map_err(|error| DiskError::new(DiskErrorKind::Io, error.message));
        let description = synced?.expect("the sync of the name is the last step");

        let kind = if self.based_on.is_some() { FileKind::Delta } else { FileKind::Base };
        let file = ChainFile {
            size: self.size,
            ..ChainFile::new(description, closing.writer.saved_bytes(), kind, &self.footer)
        };
        let known =
            cx.replicas.get_mut(&self.replica).expect("the merge of a replica that is loaded again is abandoned");
        point!(MajorCompactionDone if kind == FileKind::Base);
        point!(DeltasCompacted if kind == FileKind::Delta && file.index > known.confirmed);
        point!(SimilarDeltasCompacted if kind == FileKind::Delta && file.index <= known.confirmed);

        // A base merge has compared all records with the digest, which is all that a proof would do.
        if kind == FileKind::Base {
            known.record_verified(file.index);
        }

        // The sources are looked up again, because a merge in the other slot may have shifted them in the chain.
        let first = known.files.iter().position(|file| file.index == self.inputs[0].index);
        let first = first.expect("only a merge takes files away, and no two merges share one");
        assert!(known.files[first..].starts_with(&self.inputs), "the sources of a merge stay as they are");
        known.files.splice(first..first + self.inputs.len(), [file]);
        known.assert_chain();
        closing.attach(cx.store.as_ref(), self.replica)?;

        // The sources go last, when the new file is durable and the tree reads it. A merged delta has the path of its
        // newest source, so that path stays.
        cx.store.retain_indexes(self.replica, &|hash| self.inputs.iter().all(|file| file.description.hash != hash));
        old.retain(|path| *path != closing.writer.path());
        Ok(cx.offers.remove_unless_offered(cx.files.as_mut(), old)?)
    }

    fn write_records(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let Phase::Records(merged_reader, writer) = &mut self.phase else { return Ok(()) };
        let mut slice = cx.slice();
        let mut records: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        let is_end = merged_reader.slice_with_tombstones(cx.files.as_mut(), &mut slice, &mut records)?;

        for (key, value) in &records {
            // A base needs no tombstones, since there are no older records for them to hide.
            if value.is_some() || self.based_on.is_some() {
                writer.push(key, value.as_deref());
            }
        }
        writer.flush(cx.files.as_mut())?;
        slice.report(step);
        if !is_end {
            return Ok(());
        }

        // Only a whole chain adds up to a digest. The check comes before the file is finished, so a wrong base never
        // replaces its sources.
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

    /// Removes the unfinished file. A file that is complete already stays.
    pub(crate) fn abandon(&self, files: &mut dyn FileDisk) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records(_, writer) => files.remove(&writer.unfinished_path()),
            Phase::Close(closing) => files.remove(&closing.writer.unfinished_path()),
            Phase::Open => Ok(()),
        }
    }
}
