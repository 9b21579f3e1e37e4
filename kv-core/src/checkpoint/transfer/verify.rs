//! Verifies a staging directory: syncs it, reads it back, and compares the sum of its records with the digest. The same
//! pass makes the files' indexes and stores them, so that the load after the install need not read the files again.
//!
//! In a [further round](super::staging) only the new deltas are read. The sum then follows from the replica's own, less
//! the records that the deltas replace, as it does when a checkpoint is written. If that does not give the digest, all
//! files are read after all: the replica's tree may have changed meanwhile.

use bytes::Bytes;

use super::staging::{Staging, Stagings, lost_or_fatal, stage_failure};
use crate::{
    checkpoint::{
        chain::{confirmed::record_confirmed, read_set_content, replica_files::ReplicaFiles, staging_directory},
        format::{merged_reader::MergedReader, stored_index::StateSize},
        job::{CheckpointEvent, Manifest},
        step::{CorruptFile, Progress, Slice, StepReport, TaskError},
    },
    model::types::ReplicaId,
    state::record::digest::RecordSum,
    storage::{
        disk::{FileDisk, StoreError},
        file_tree::FileTrees,
        log::record::StagingId,
    },
};

/// Number of replaced records that are read at once. Values may have 1 MiB each.
const REPLACED_RECORDS_MAX: usize = 16;

pub(crate) struct StagingVerificationTask {
    replica: ReplicaId,
    staging: StagingId,
    /// The number of files that are synced.
    synced: usize,
    reader: Option<MergedReader>,
    /// Present while only new deltas are read.
    increment: Option<IncrementalSum>,
}

/// The replica's own state, with the records of the new deltas that were read so far.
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
        (files, store): (&mut dyn FileDisk, &dyn FileTrees),
        stagings: &mut Stagings,
        known: Option<&ReplicaFiles>,
        mut slice: Slice,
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
        let is_end = reader.slice_with_tombstones(files, &mut slice, &mut records)?;
        slice.report(step);

        // The replica's tree may have changed meanwhile. So a wrong incremental sum does not prove damage, and all
        // files are read instead.
        let header = &reader.readers().last().expect("some file is read").end().footer.footer.header;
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

        // In a further round the reader has seen only the new deltas, so the size of the whole state comes from the
        // increment.
        let header = header.clone();
        let mut indexes = reader.take_indexes();
        if let Some((newest, increment)) = indexes.last_mut().zip(self.increment.as_ref()) {
            newest.size = Some(increment.size);
        }
        indexes.iter().for_each(|index| index.store(store, self.replica));

        // Peers send only confirmed checkpoints. The note is written last, because after a restart it is the only proof
        // that the directory is synced and verified.
        let directory = staging_directory(self.replica, self.staging);
        record_confirmed(files, &directory, (index, digest), |_| false).map_err(stage_failure)?;
        staging.is_verified = true;
        step.events.push(CheckpointEvent::Verified { replica: self.replica, staging: self.staging, header });
        Ok(Progress::Done)
    }

    /// Syncs the next file. After the last, opens those that have to be read.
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
            return Err(CorruptFile("files are lacking".to_owned()).into());
        }

        // Each step syncs only one file, so that the other lanes get their turns.
        if let Some(file) = offered.get(self.synced) {
            self.synced += 1;
            return files.sync(&format!("{directory}/{}", file.name)).map_err(lost_or_fatal);
        }

        files.sync_directory(&directory).map_err(lost_or_fatal)?;
        check_as_offered(files, &directory, &staging.manifest)?;

        // The replica's own sum can stand in for the kept files only if they are exactly the files of its loaded state.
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

/// Checks that the files are exactly those of the manifest, each based on the one before.
fn check_as_offered(files: &mut dyn FileDisk, staging: &str, manifest: &Manifest) -> Result<(), TaskError> {
    let chain = read_set_content(files, staging)?.chains.into_iter().next();
    let chain = chain.ok_or_else(|| CorruptFile("the files do not stand on each other".to_owned()))?;
    let header = &chain.footer.header;
    let is_offered = chain.files.iter().map(|file| &file.description).eq(&manifest.files)
        && (header.index, header.term) == (manifest.index, manifest.term)
        && chain.footer.digest == manifest.digest;
    if is_offered { Ok(()) } else { Err(CorruptFile("the files are not those that were offered".to_owned()).into()) }
}
