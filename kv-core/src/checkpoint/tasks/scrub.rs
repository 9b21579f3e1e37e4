//! The scrub, which slowly rereads a running replica's files. It detects corruption in rarely read data while other
//! replicas still have an intact copy.
//!
//! Once per second, the node picks a replica, and the worker reads [a few slices](slices_due) of that replica's files.
//! Each file is checked against its hash. A pass ends by verifying the checksums of the in-memory indexes.
//!
//! The scrub doesn't repair anything. After an error the replica is reloaded, which rebuilds the tree from the files,
//! falls back to an older checkpoint, or fetches the state from a peer.
//!
//! *Not checked*: the active and frozen memtables, which are covered by the digest comparison at each checkpoint mark,
//! and files that a compaction replaces during a pass.
//!
//! Until a pass finds it, a flipped bit in a Bloom filter can make a get miss a key, or return an old or deleted value.
//! A checkpoint that the replica writes in the meantime can be incorrect too, which the digest comparison detects. Of
//! these effects, the simulator tests only the missed key.

use std::collections::VecDeque;

use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        chain::replica_files::ReplicaFiles,
        format::HASH_BYTES,
        job::FileDescription,
        step::{CorruptFile, STEP_BYTES_MAX, StepReport, TaskError},
    },
    model::types::ReplicaId,
    storage::{
        disk::{DiskError, FileDisk},
        file_tree::FileTrees,
    },
};

/// Maximum number of checkpoint files read in one scrub step. The limit exists because the step has to reopen each
/// file.
const STEP_FILES_MAX: usize = 16;

/// Time within which the background scrub aims to reread all of a replica's files. It is six days, which leaves a day
/// of slack in case some scrub jobs are dropped.
const PASS_SECONDS: u64 = 6 * 24 * 3_600;

/// Returns how many size-limited reads each scrub job must perform, so that all of a replica's files are checked within
/// [`PASS_SECONDS`].
///
/// `replicas` is the number of replicas on the node. The node scrubs one of them per second, in rotation.
pub(crate) fn slices_due(replica_files: &ReplicaFiles, replicas: usize) -> u64 {
    let bytes: u64 = replica_files.files.iter().map(|file| file.description.bytes).sum();
    bytes.saturating_mul(replicas as u64) / (PASS_SECONDS * STEP_BYTES_MAX as u64) + 1
}

/// The progress of a scrub pass over one replica's files.
pub(crate) struct Scrub {
    /// The files that remain to be scrubbed. The first one may be partially read.
    files: VecDeque<FileDescription>,
    part: FileProgress,
}

/// The scrub's progress within a single file.
#[derive(Default)]
struct FileProgress {
    offset: u64,
    hasher: Box<XxHash3_128>,
    tail: Vec<u8>,
}

impl Scrub {
    pub(crate) fn new(replica_files: &ReplicaFiles) -> Self {
        let files = replica_files.files.iter().map(|file| file.description.clone()).collect();
        Self { files, part: FileProgress::default() }
    }

    /// Rereads the next part of the replica's files to check for corruption. Returns `true` once the scrub pass is
    /// complete.
    pub(crate) fn step(
        &mut self,
        files: &mut dyn FileDisk,
        store: &dyn FileTrees,
        replica: ReplicaId,
        replica_files: &ReplicaFiles,
        step: &mut StepReport,
    ) -> Result<bool, TaskError> {
        if !self.files.is_empty() {
            self.read_files(files, replica, replica_files, step)?;
            return Ok(false);
        }
        store.check_indexes(replica)?;
        Ok(true)
    }

    fn read_files(
        &mut self,
        files: &mut dyn FileDisk,
        replica: ReplicaId,
        replica_files: &ReplicaFiles,
        step: &mut StepReport,
    ) -> Result<(), CorruptFile> {
        let directory = replica_files.directory(replica);
        let mut left = STEP_BYTES_MAX;
        for _ in 0..STEP_FILES_MAX {
            let Some(file) = self.files.front().filter(|_| left > 0) else { return Ok(()) };

            // A compaction may have replaced the file since the pass began. The new file was read back when it was
            // written, and the next pass will cover it.
            if replica_files.files.iter().any(|have| have.description == *file) {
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
    /// Reads the next chunk of a file, and checks the file's hash on reaching the end. Returns the number of bytes
    /// read.
    fn read(
        &mut self,
        files: &mut dyn FileDisk,
        path: &str,
        file: &FileDescription,
        bytes_max: usize,
    ) -> Result<usize, CorruptFile> {
        let unreadable = |error: DiskError| CorruptFile(format!("{path}: {error}"));
        // Evict the range from the page cache first, since cached pages say nothing about what is on disk.
        files.forget_cached_part(path, self.offset, bytes_max as u64).map_err(unreadable)?;
        let bytes = files.read(path, self.offset, bytes_max).map_err(unreadable)?;

        // The hash covers everything except the final bytes that store it. Those can be corrupted too, so they are
        // compared as well.
        let hashed = (file.bytes - HASH_BYTES as u64).saturating_sub(self.offset).min(bytes.len() as u64);
        let (hashed, tail) = bytes.split_at(usize::try_from(hashed).unwrap_or(bytes.len()));
        self.hasher.write(hashed);
        self.tail.extend_from_slice(tail);
        self.offset += bytes.len() as u64;

        // An empty read before the expected end means that the file was truncated.
        let is_over = self.offset >= file.bytes || bytes.is_empty();
        let is_intact =
            self.offset == file.bytes && self.hasher.finish_128() == file.hash && self.tail == file.hash.to_le_bytes();
        if is_over && !is_intact {
            return Err(CorruptFile(format!("{path} has changed since it was written")));
        }
        Ok(bytes.len())
    }
}
