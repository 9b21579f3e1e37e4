//! The scrub: slowly reads the files of a running replica again. So damage in data that is rarely read is found
//! while other replicas still have an intact copy.
//!
//! The node names a replica each second, of which the worker reads [some slices](slices_due). Each file is compared with
//! its hash. A pass ends with the checksums of the indexes in memory.
//!
//! The scrub repairs nothing itself. After an error the replica is loaded again, which rebuilds the tree from the
//! files, uses an older checkpoint, or asks a peer.
//!
//! *Not checked*: the active and the frozen memtable, which marks compare, and files that a merge replaces during a
//! pass.

use std::collections::VecDeque;

use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        chain::replica_files::ReplicaFiles,
        format::HASH_BYTES,
        job::FileDescription,
        step::{CorruptFile, SLICE_BYTES_MAX, StepReport, TaskError},
    },
    model::types::ReplicaId,
    storage::{
        disk::{DiskError, FileDisk},
        file_tree::FileTrees,
    },
};

/// Most files that one slice reads. Each is opened again.
const SLICE_FILES_MAX: usize = 16;

/// The longest time of a pass: six days, which leaves one for slices that were dropped.
const PASS_SECONDS: u64 = 6 * 24 * 3_600;

/// The slices to read of a replica that has its turn once in so many seconds as its node has replicas.
pub(crate) fn slices_due(known: &ReplicaFiles, replicas: usize) -> u64 {
    let bytes: u64 = known.files.iter().map(|file| file.description.bytes).sum();
    bytes.saturating_mul(replicas as u64) / (PASS_SECONDS * SLICE_BYTES_MAX as u64) + 1
}

/// The progress of a pass over one replica.
pub(crate) struct Scrub {
    /// Files that are still to be read. The first may have been read in part.
    files: VecDeque<FileDescription>,
    part: FileProgress,
}

/// The progress within a file.
#[derive(Default)]
struct FileProgress {
    offset: u64,
    hasher: Box<XxHash3_128>,
    tail: Vec<u8>,
}

impl Scrub {
    pub(crate) fn new(known: &ReplicaFiles) -> Self {
        let files = known.files.iter().map(|file| file.description.clone()).collect();
        Self { files, part: FileProgress::default() }
    }

    /// Reads the next slice. Returns `true` at the end of the pass.
    pub(crate) fn step(
        &mut self,
        (files, store): (&mut dyn FileDisk, &dyn FileTrees),
        replica: ReplicaId,
        known: &ReplicaFiles,
        step: &mut StepReport,
    ) -> Result<bool, TaskError> {
        if !self.files.is_empty() {
            self.read_files(files, replica, known, step)?;
            return Ok(false);
        }
        store.check_indexes(replica)?;
        Ok(true)
    }

    fn read_files(
        &mut self,
        files: &mut dyn FileDisk,
        replica: ReplicaId,
        known: &ReplicaFiles,
        step: &mut StepReport,
    ) -> Result<(), CorruptFile> {
        let directory = known.directory(replica);
        let mut left = SLICE_BYTES_MAX;
        for _ in 0..SLICE_FILES_MAX {
            let Some(file) = self.files.front().filter(|_| left > 0) else { return Ok(()) };

            // A merge may have replaced the file since the pass began. The new file was read back when it was written,
            // and the next pass will cover it.
            if known.files.iter().any(|have| have.description == *file) {
                let read = self.part.read(files, &format!("{directory}/{}", file.name), file, left)?;
                step.bytes += read;
                left -= read.min(left);
                if self.part.offset < file.bytes {
                    return Ok(());
                }
            }

            self.files.pop_front();
            self.part = FileProgress::default();
        }
        Ok(())
    }
}

impl FileProgress {
    /// Reads the next piece of a file, and checks the hash at its end. Returns the number of bytes read.
    fn read(
        &mut self,
        files: &mut dyn FileDisk,
        path: &str,
        file: &FileDescription,
        bytes_max: usize,
    ) -> Result<usize, CorruptFile> {
        let unreadable = |error: DiskError| CorruptFile(format!("{path}: {error}"));
        // Otherwise the system would return pages from its cache, which say nothing about the disk.
        files.forget_cached_part(path, self.offset, bytes_max as u64).map_err(unreadable)?;
        let bytes = files.read(path, self.offset, bytes_max).map_err(unreadable)?;

        // The hash covers all bytes but the last ones, which store it. Those can rot too, so they are compared as well.
        let hashed = (file.bytes - HASH_BYTES as u64).saturating_sub(self.offset).min(bytes.len() as u64);
        let (hashed, tail) = bytes.split_at(usize::try_from(hashed).unwrap_or(bytes.len()));
        self.hasher.write(hashed);
        self.tail.extend_from_slice(tail);
        self.offset += bytes.len() as u64;

        // An empty read before the expected end means that the file was cut short.
        let is_over = self.offset >= file.bytes || bytes.is_empty();
        let is_whole =
            self.offset == file.bytes && self.hasher.finish_128() == file.hash && self.tail == file.hash.to_le_bytes();
        if is_over && !is_whole {
            return Err(CorruptFile(format!("{path} has changed since it was written")));
        }
        Ok(bytes.len())
    }
}
