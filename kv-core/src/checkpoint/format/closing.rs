//! Makes a fully written file durable under its final name, in four steps: fsync, read back, rename, and fsync the
//! directory.
//!
//! The order matters. The next load trusts any file with a final name, so a file is renamed only after its bytes have
//! been read back from the device. And the Raft log is truncated on the strength of the file, so the name must be
//! durable before the file is reported.
//!
//! Reading the file back is the only way to detect a lost or misdirected write while the data can still be recovered
//! from the WAL or from the compaction's input files.

use std::collections::VecDeque;

use super::{
    file_reader::FileReader,
    file_writer::FileWriter,
    stored_index::{StateSize, StoredIndex},
};
use crate::{
    checkpoint::{
        job::FileDescription,
        step::{CorruptFile, StepBudget, StepReport},
    },
    model::types::ReplicaId,
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk, StoreError},
        file_tree::{FileTrees, IndexPlan},
    },
};

/// A fully written checkpoint file that still has to be fsynced, read back and renamed.
pub(crate) struct ClosingFile {
    pub(crate) writer: Box<FileWriter>,
    description: FileDescription,
    steps: VecDeque<CloseStep>,
    reader: Option<Box<FileReader>>,
    /// The parameters for building the file's key index during the read-back, or `None` if no index is needed.
    plan: Option<IndexPlan>,
    /// The file's key index, once it has been built and stored.
    index: Option<Box<StoredIndex>>,
}

#[derive(Clone, Copy)]
enum CloseStep {
    Sync,
    ReadBack,
    Rename,
    SyncDirectory,
}

impl ClosingFile {
    pub(crate) fn new(writer: Box<FileWriter>, description: FileDescription) -> Self {
        let steps = [CloseStep::Sync, CloseStep::ReadBack, CloseStep::Rename, CloseStep::SyncDirectory].into();
        Self { writer, description, steps, reader: None, plan: None, index: None }
    }

    /// Like `new`, but also builds the file's key index during the read-back, so that the file can then serve reads.
    pub(crate) fn for_tree(writer: Box<FileWriter>, description: FileDescription, store: &dyn FileTrees) -> Self {
        Self { plan: Some(store.plan(description.bytes)), ..Self::new(writer, description) }
    }

    /// Returns whether the written file has been read back and verified, so that the rename to its final name comes
    /// next.
    pub(crate) fn is_read_back(&self) -> bool {
        matches!(self.steps.front(), Some(CloseStep::Rename))
    }

    /// Saves the new file's key index to disk, if the file has just been read back and verified. Call this before every
    /// call to [`Self::step`]. The index is then saved before the file is renamed, so every file with a final name has
    /// an index on startup.
    pub(crate) fn store_index(&mut self, store: &dyn FileTrees, tree: ReplicaId, size: Option<StateSize>) {
        if let Some(index) = self.reader.as_mut().and_then(|reader| reader.take_index(size)) {
            index.store(store, tree);
            self.index = Some(Box::new(index));
        }
    }

    /// Adds the new file to the replica's key index, so that reads can be served from it. The file must already be
    /// durable.
    pub(crate) fn attach(&mut self, store: &dyn FileTrees, tree: ReplicaId) -> Result<(), StoreError> {
        assert!(self.steps.is_empty(), "a tree reads only durable files");
        store.attach(tree, &self.writer.path(), self.index.take().expect("it was stored before the rename").index)
    }

    /// Runs the next step of closing the file. Returns the file's description once the file is durable under its final
    /// name.
    pub(crate) fn step(
        &mut self,
        files: &mut dyn FileDisk,
        step: &mut StepReport,
    ) -> Result<Option<FileDescription>, DiskError> {
        match self.steps.front() {
            Some(CloseStep::Sync) => files.sync(&self.writer.unfinished_path())?,
            Some(CloseStep::ReadBack) => {
                // If fsynced data doesn't read back, the disk can't be trusted at all. But if another program modified
                // the file, report a full disk instead, so that the write is retried later.
                let is_end = self.read_back(files, step).map_err(|CorruptFile(what)| {
                    let is_disturbed = files.is_disturbed(&self.writer.unfinished_path());
                    let kind = if is_disturbed { DiskErrorKind::Full } else { DiskErrorKind::Io };
                    DiskError::new(kind, format!("a file just written does not read back: {what}"))
                })?;
                if !is_end {
                    return Ok(None);
                }
            }
            Some(CloseStep::Rename) => files.rename(&self.writer.unfinished_path(), &self.writer.path())?,
            Some(CloseStep::SyncDirectory) => files.sync_directory(self.writer.directory())?,
            None => {}
        }
        self.steps.pop_front();
        Ok(self.steps.is_empty().then(|| self.description.clone()))
    }

    fn read_back(&mut self, files: &mut dyn FileDisk, step: &mut StepReport) -> Result<bool, CorruptFile> {
        if self.reader.is_none() {
            let path = self.writer.unfinished_path();
            let name = path.rsplit('/').next().unwrap_or_default();
            let reader = FileReader::open_to_index(files, self.writer.directory(), name, self.plan)?;

            // The reader checks the file only against the hash in its own tail, so that hash must match the one the
            // writer computed.
            let found = &reader.trailer().description;
            if (found.bytes, found.hash) != (self.description.bytes, self.description.hash) {
                return Err(CorruptFile(format!("{path} is not the expected file")));
            }
            self.reader = Some(Box::new(reader));
        }

        let reader = self.reader.as_mut().expect("it was opened above");
        let mut budget = StepBudget::default();
        let is_end = reader.skip(files, &mut budget)?;
        budget.report(step);
        Ok(is_end)
    }
}
