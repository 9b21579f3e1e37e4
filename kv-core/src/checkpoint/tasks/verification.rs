//! Proves a checkpoint that was loaded from stored indexes: reads all its files, and compares their sum with the digest.
//!
//! Until then the files may be rotten, and the replica serves all the same. Each read is checked against the checksum of
//! its section, each merge against the hashes of its sources, and a peer verifies what it receives. Only a split waits.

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
    /// The checkpoint that is read. No merge may take its files.
    pub(crate) index: LogIndex,
    reader: Option<MergedReader>,
}

impl LoadVerificationTask {
    /// Proves the newest checkpoint of a replica.
    pub(crate) fn new(replica: ReplicaId, known: &ReplicaFiles) -> Self {
        let directory = known.directory(replica);
        let index = known.footer.header.index;
        Self { replica, directory, names: names(&known.files), index, reader: None }
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => self.reader.insert(MergedReader::open(cx.files.as_mut(), &self.directory, &self.names)?),
        };

        let mut slice = cx.slice();
        let is_end = reader.slice_with_tombstones(cx.files.as_mut(), &mut slice, &mut Vec::new())?;
        slice.report(step);
        if !is_end {
            return Ok(Progress::More);
        }

        // Each file has matched its own hash by now. Only the digest shows that together they are the right state.
        reader.verify()?;
        cx.replicas.entry(self.replica).and_modify(|known| known.record_verified(self.index));
        Ok(Progress::Done)
    }
}
