//! Verifies a staging directory: fsyncs its files, reads them back, and checks their records against the digest. The
//! same pass builds and stores the files' indexes, so that the load after the snapshot install doesn't have to read the
//! files again.
//!
//! In a [follow-up round](super::staging), only the new deltas are read. As when writing a checkpoint, the digest is
//! then computed incrementally from the replica's own, by subtracting the records that the deltas replace. If the
//! result doesn't match, verification falls back to reading all files, since the replica's tree may have changed in the
//! meantime.

use bytes::Bytes;

use super::staging::{Staging, Stagings, stage_failure, staging_sync_error};
use crate::{
    checkpoint::{
        chain::{confirmed::record_confirmed, read_set_content, replica_files::ReplicaFiles, staging_directory},
        format::{merged_reader::MergedReader, stored_index::StateSize},
        job::{CheckpointEvent, Manifest},
        step::{CorruptFile, Progress, StepBudget, StepReport, TaskError},
    },
    model::types::ReplicaId,
    state::record::digest::RecordSum,
    storage::{
        disk::{FileDisk, StoreError},
        file_tree::FileTrees,
        log::record::StagingId,
    },
};

/// Maximum number of old records looked up per batch when computing a digest incrementally. The batch is small because
/// each value can be up to 1 MiB.
const REPLACED_RECORDS_MAX: usize = 16;

pub(crate) struct StagingVerificationTask {
    replica: ReplicaId,
    staging: StagingId,
    /// Number of the received checkpoint files that were fsynced so far.
    synced: usize,
    reader: Option<MergedReader>,
    /// The running digest and size for an incremental verification, which reads only the newly received delta files.
    /// `None` if the verification reads all files.
    increment: Option<IncrementalSum>,
}

/// The running digest and size for an incremental verification. They start from the replica's current state, and are
/// updated as the newly received delta files are read.
struct IncrementalSum {
    sum: RecordSum,
    size: StateSize,
}

impl StagingVerificationTask {
    pub(crate) fn new(replica: ReplicaId, staging: StagingId) -> Self {
        Self { replica, staging, synced: 0, reader: None, increment: None }
    }

    pub(crate) fn id(&self) -> (ReplicaId, StagingId) {
        (self.replica, self.staging)
    }

    pub(crate) fn step(
        &mut self,
        files: &mut dyn FileDisk,
        store: &dyn FileTrees,
        stagings: &mut Stagings,
        known: Option<&ReplicaFiles>,
        mut slice: StepBudget,
        step: &mut StepReport,
    ) -> Result<Progress, TaskError> {
        let Some(staging) = stagings.directories.get_mut(&self.id()) else {
            return Err(CorruptFile("no such files are being gathered".to_owned()).into());
        };
        let Some(reader) = &mut self.reader else {
            self.prepare(files, store, staging, known)?;
            return Ok(Progress::More);
        };

        let mut records = Vec::new();
        let is_end = reader.read_batch_with_tombstones(files, &mut slice, &mut records)?;
        slice.report(step);

        // The replica's tree may have changed in the meantime, so a wrong incremental sum doesn't imply corruption.
        // Fall back to reading all files.
        let header = &reader.readers().last().expect("some file is read").trailer().footer.footer.header;
        let Manifest { index, digest, .. } = staging.manifest;
        if let Some(increment) = &mut self.increment
            && (increment.add(&records, store, self.replica).is_err()
                || (is_end && increment.sum.digest(header) != digest))
        {
            staging.kept = 0;
            self.reader = None;
            return Ok(Progress::More);
        }

        if !is_end {
            return Ok(Progress::More);
        }
        point!(OnlyNewDeltasVerified if self.increment.is_some());
        if self.increment.is_none() {
            reader.verify()?;
        }

        // In a follow-up round the reader saw only the new deltas, so take the size of the whole state from the
        // incremental sum.
        let header = header.clone();
        let mut indexes = reader.take_indexes();
        if let Some((newest, increment)) = indexes.last_mut().zip(self.increment.as_ref()) {
            newest.size = Some(increment.size);
        }
        indexes.iter().for_each(|index| index.store(store, self.replica));

        // Peers send only confirmed checkpoints. Write the confirmation marker last, because after a restart it is the
        // only evidence that the directory was fsynced and verified.
        let directory = staging_directory(self.replica, self.staging);
        record_confirmed(files, &directory, index, digest, |_| false).map_err(stage_failure)?;
        staging.is_verified = true;
        step.events.push(CheckpointEvent::Verified { replica: self.replica, staging: self.staging, header });
        Ok(Progress::Done)
    }

    /// Fsyncs the next file in the staging directory. Once all files are fsynced, opens those that verification has to
    /// read.
    fn prepare(
        &mut self,
        files: &mut dyn FileDisk,
        store: &dyn FileTrees,
        staging: &Staging,
        known: Option<&ReplicaFiles>,
    ) -> Result<(), TaskError> {
        let offered = &staging.manifest.files;
        let directory = staging_directory(self.replica, self.staging);
        if !offered.iter().map(|file| &file.bytes).eq(&staging.received) {
            return Err(CorruptFile("files are missing".to_owned()).into());
        }

        // Fsync only one file per step, so that the other lanes get their turns.
        if let Some(file) = offered.get(self.synced) {
            self.synced += 1;
            return files.sync(&format!("{directory}/{}", file.name)).map_err(staging_sync_error);
        }

        files.sync_directory(&directory).map_err(staging_sync_error)?;
        check_as_offered(files, &directory, &staging.manifest)?;

        // The replica's own digest can stand in for the reused files only if they are exactly the files of its loaded
        // state.
        let (kept, new) = offered.split_at(staging.kept);
        let own = known.filter(|known| {
            !kept.is_empty()
                && !new.is_empty()
                && known.is_loaded
                && known.files.iter().map(|file| &file.description).eq(kept)
        });
        self.increment = own.map(|own| IncrementalSum {
            sum: RecordSum::of_footer(own.footer.digest, &own.footer.header),
            size: own.size(),
        });

        let unread = if own.is_some() { new } else { offered };
        let names: Vec<_> = unread.iter().map(|file| file.name.clone()).collect();
        let plan = store.plan(unread.iter().map(|file| file.bytes).sum());
        self.reader = Some(MergedReader::open_to_index(files, &directory, &names, Some(plan))?);
        Ok(())
    }
}

impl IncrementalSum {
    fn add(
        &mut self,
        records: &[(Bytes, Option<Bytes>)],
        store: &dyn FileTrees,
        tree: ReplicaId,
    ) -> Result<(), StoreError> {
        for records in records.chunks(REPLACED_RECORDS_MAX) {
            let keys: Vec<_> = records.iter().map(|(key, _)| &key[..]).collect();
            for ((key, new), replaced) in records.iter().zip(store.get_many(tree, &keys)?) {
                if let Some(replaced) = replaced {
                    self.sum.subtract(key, &replaced);
                    self.size.subtract(key, replaced.len());
                }
                if let Some(new) = new {
                    self.sum.add(key, new);
                    self.size.add(key, new.len());
                }
            }
        }
        Ok(())
    }
}

/// Checks that the staged files are exactly those in the manifest, and that each is based on the previous one.
fn check_as_offered(files: &mut dyn FileDisk, staging: &str, manifest: &Manifest) -> Result<(), TaskError> {
    let chain = read_set_content(files, staging)?.chains.into_iter().next();
    let chain = chain.ok_or_else(|| CorruptFile("the files do not form a chain".to_owned()))?;
    let header = &chain.footer.header;
    let is_offered = chain.files.iter().map(|file| &file.description).eq(&manifest.files)
        && (header.index, header.term) == (manifest.index, manifest.term)
        && chain.footer.digest == manifest.digest;
    if is_offered { Ok(()) } else { Err(CorruptFile("the files are not those that were offered".to_owned()).into()) }
}
