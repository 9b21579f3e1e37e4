//! Makes a complete file durable under its final name, in four steps: sync, read back, rename, sync the directory.
//!
//! The order matters. A file with a final name is trusted by the next load, so it gets that name only after the device
//! has shown its bytes. And the log is given up for it, so the name must be durable before the file is reported.

use std::collections::VecDeque;

use super::{file_reader::FileReader, file_writer::FileWriter};
use crate::{
    checkpoint::{
        job::FileDescription,
        step::{Damaged, Slice, StepReport},
    },
    model::types::ReplicaId,
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk, StateStore, StoreError},
        file_tree::IndexPlan,
    },
};

/// A complete file that still has to be synced, read back and renamed.
pub(crate) struct ClosingFile {
    pub(crate) writer: Box<FileWriter>,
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
    pub(crate) fn new(writer: Box<FileWriter>, description: FileDescription) -> Self {
        let steps = [Close::Sync, Close::ReadBack, Close::Name, Close::SyncName].into();
        Self { writer, description, steps, reader: None, plan: None }
    }

    /// The same for a file that a tree may have to read.
    pub(crate) fn for_tree(writer: Box<FileWriter>, description: FileDescription, store: &impl StateStore) -> Self {
        let plan = store.file_trees().map(|trees| trees.plan(description.bytes));
        Self { plan, ..Self::new(writer, description) }
    }

    /// Gives the durable file to its tree. Returns `false` if the tree is not one of files.
    pub(crate) fn attach(&mut self, store: &impl StateStore, tree: ReplicaId) -> Result<bool, StoreError> {
        debug_assert!(self.steps.is_empty(), "a tree reads only durable files");
        let Some(trees) = store.file_trees() else { return Ok(false) };
        let index = self.reader.as_mut().and_then(|reader| reader.take_index());
        trees.attach(tree, &self.writer.path(), index.expect("the file was read back, with a plan"))?;
        Ok(true)
    }

    /// Runs one step. Returns the file's description once it is durable under its final name.
    pub(crate) fn step<F: FileDisk>(
        &mut self,
        files: &mut F,
        step: &mut StepReport,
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

    fn read_back<F: FileDisk>(&mut self, files: &mut F, step: &mut StepReport) -> Result<bool, Damaged> {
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
