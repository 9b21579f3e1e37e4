//! Verifies a checkpoint that was loaded from stored indexes, by reading all its files and checking their records
//! against the digest.
//!
//! The replica serves requests in the meantime, even though its files may be corrupt. This is safe because each read is
//! checked against its section's checksum, each compaction checks the hashes of its inputs, and peers verify the files
//! they receive. Only a split waits for the verification.

use super::context::WorkerContext;
use crate::{
    checkpoint::{
        chain::{names, replica_files::ReplicaFiles},
        format::merged_reader::MergedReader,
        step::{Progress, StepReport, TaskError},
    },
    model::types::{LogIndex, ReplicaId},
};

pub(crate) struct LoadVerificationTask {
    replica: ReplicaId,
    directory: String,
    names: Vec<String>,
    /// The log index of the checkpoint being verified. Its files must not be compacted in the meantime.
    pub(crate) index: LogIndex,
    reader: Option<MergedReader>,
}

impl LoadVerificationTask {
    /// Creates a task that verifies a replica's newest checkpoint.
    pub(crate) fn new(replica: ReplicaId, replica_files: &ReplicaFiles) -> Self {
        let directory = replica_files.directory(replica);
        let index = replica_files.footer.header.index;
        Self { replica, directory, names: names(&replica_files.files), index, reader: None }
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => self.reader.insert(MergedReader::open(cx.files.as_mut(), &self.directory, &self.names)?),
        };

        let mut budget = cx.step_budget();
        let is_end = reader.read_batch_with_tombstones(cx.files.as_mut(), &mut budget, &mut Vec::new())?;
        budget.report(step);
        if !is_end {
            return Ok(Progress::More);
        }

        // Each file has matched its own hash by now, but only the digest shows that together they form the right state.
        reader.verify()?;
        cx.replicas.entry(self.replica).and_modify(|replica_files| replica_files.record_verified(self.index));
        Ok(Progress::Done)
    }
}
