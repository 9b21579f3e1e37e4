//! Reads all records of a replica's newest confirmed checkpoint, in bounded batches.

use bytes::Bytes;

use super::context::WorkerContext;
use crate::{
    checkpoint::{
        chain::{ChainFile, names},
        format::merged_reader::MergedReader,
        step::{CorruptFile, StepReport},
    },
    model::types::{LogIndex, ReplicaId},
    state::record::StateHeader,
};

pub(crate) struct ConfirmedReader {
    replica: ReplicaId,
    set: u64,
    files: Vec<ChainFile>,
    reader: MergedReader,
}

impl ConfirmedReader {
    /// Opens a replica's newest confirmed checkpoint, and returns the reader with the checkpoint's header. Returns
    /// `None` if the replica isn't loaded or has no confirmed checkpoint.
    pub(crate) fn open(replica: ReplicaId, cx: &mut WorkerContext) -> Result<Option<(Self, StateHeader)>, CorruptFile> {
        let Some(replica_files) = cx.replicas.get(&replica).filter(|replica_files| replica_files.is_loaded) else {
            return Ok(None);
        };
        let files = replica_files.confirmed_files().to_vec();
        let reader = MergedReader::open(cx.files.as_mut(), &replica_files.directory(replica), &names(&files))?;

        let Some(footer) = reader.footer() else { return Ok(None) };
        if files.last().is_some_and(|newest| newest.digest != footer.digest) {
            return Err(CorruptFile("the confirmed checkpoint was replaced by another file".to_owned()));
        }
        let header = footer.header.clone();
        Ok(Some((Self { replica, set: replica_files.set, files, reader }, header)))
    }

    /// Returns the log index of the checkpoint being read. Compaction must leave that checkpoint's files alone.
    pub(crate) fn pin(&self) -> Option<LogIndex> {
        Some(self.files.last()?.index)
    }

    /// Returns whether the files being read are still part of the replica's chain. A load or an urgent compaction may
    /// have replaced them.
    pub(crate) fn is_current(&self, cx: &WorkerContext) -> bool {
        let replica_files = cx.replicas.get(&self.replica).filter(|replica_files| replica_files.is_loaded);
        replica_files
            .is_some_and(|replica_files| replica_files.set == self.set && replica_files.files.starts_with(&self.files))
    }

    /// Appends the next batch of records to `records`. Returns `true` once all records have been read and match the
    /// digest.
    pub(crate) fn read(
        &mut self,
        cx: &mut WorkerContext,
        step: &mut StepReport,
        records: &mut Vec<(Bytes, Bytes)>,
    ) -> Result<bool, CorruptFile> {
        let mut budget = cx.step_budget();
        let is_end = self.reader.read_batch(cx.files.as_mut(), &mut budget, records)?;
        budget.report(step);

        if is_end {
            self.reader.verify()?;
        }
        Ok(is_end)
    }
}
