//! Collects the files of a peer's checkpoint in a staging directory named after their hash, where they are
//! [verified](super::verify) before use.
//!
//! Files that the replica already has are hard-linked, or copied if the disk doesn't support links. Their hashes are
//! checked, and a corrupt file is fetched from the peer instead. The exception is a *follow-up round*, in which the
//! replica is still behind after its last snapshot and needs another one. Linked files are then not reread, because
//! each round must be shorter than the last, and those files were only just verified.
//!
//! If a stream is interrupted, its files are kept. The next stream of the same checkpoint resumes mid-file, and a
//! stream of a different checkpoint takes over the files that the two have in common. A replica thus fills at most one
//! staging directory at a time. Kept files are verified along with the rest. If verification fails, the directory is
//! removed and the next stream starts over.
//!
//! Invariant: a staging directory's name guarantees nothing about its contents, because the same files may be fetched
//! again under that name. Only the confirmation marker, which verification writes last, shows that the files are
//! fsynced and verified.
//!
//! Staging directories are removed when the process restarts, except one named by a snapshot install in the WAL. After
//! a power failure, files that were never fsynced may be incomplete, and discovering that at the end of a stream would
//! cost more than starting over.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        chain::{replica_files::ReplicaFiles, staging_directory, staging_name},
        format::{FileKind, HASH_BYTES, file_writer::parse_file_name},
        job::{CheckpointEvent, MANIFEST_FILES_MAX, Manifest},
        step::{CorruptFile, Progress, STEP_BYTES_MAX, StepReport, TaskError},
    },
    model::types::{LogIndex, ReplicaId},
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk},
        log::record::StagingId,
    },
};

/// Number of chunks (2 MiB in total) after which a file of an incoming Raft snapshot is fsynced. The limit keeps each
/// flush small, because a WAL fsync may have to wait behind it at the device.
const UNSYNCED_PIECES_MAX: u32 = 8;

/// The progress of receiving a peer's checkpoint into a staging directory that this process created.
#[derive(Debug)]
pub(super) struct Staging {
    pub(super) manifest: Manifest,
    /// For each file in the manifest, how many bytes have been received so far, without gaps.
    pub(super) received: Vec<u64>,
    /// Number of files at the start of the manifest that were reused from the previous Raft snapshot, by hard-linking
    /// them without rereading them.
    pub(super) kept: usize,
    /// Number of chunks written since the last fsync.
    unsynced_pieces: u32,
    /// Whether the files received into this staging directory have been fsynced and verified.
    pub(super) is_verified: bool,
}

/// Converts a disk error that occurred while receiving a Raft snapshot's files. A full disk or a missing file only
/// aborts the transfer, whereas an I/O error terminates the process.
pub(super) fn stage_failure(error: DiskError) -> TaskError {
    match error.kind {
        // Running out of space for a peer's files must not terminate the process.
        DiskErrorKind::Full | DiskErrorKind::NotFound => TaskError::Files(CorruptFile(error.message)),
        DiskErrorKind::Io => TaskError::Disk(error),
    }
}

/// Converts an fsync error that occurred while receiving a Raft snapshot's files. A missing file only aborts the
/// transfer. Any other failure remains a disk error, which terminates the process unless the disk is merely full.
pub(super) fn staging_sync_error(error: DiskError) -> TaskError {
    if error.kind == DiskErrorKind::NotFound { stage_failure(error) } else { error.into() }
}

/// Tracks the staging directories that this process created to receive checkpoints from peers.
#[derive(Debug, Default)]
pub(crate) struct Stagings {
    pub(super) directories: BTreeMap<(ReplicaId, StagingId), Staging>,
    /// The replicas that installed a Raft snapshot but are still catching up with the leader. If one of them needs a
    /// second snapshot, the files that it already has are reused without being verified again.
    catching_up: BTreeSet<ReplicaId>,
}

impl Stagings {
    /// Returns whether a staging directory has been fsynced and verified, or `None` if this process didn't create it.
    pub(crate) fn is_verified(&self, replica: ReplicaId, staging: StagingId) -> Option<bool> {
        self.directories.get(&(replica, staging)).map(|staging| staging.is_verified)
    }

    /// Returns whether `name`, an entry in the replica's directory, is a staging directory that this process is
    /// tracking.
    pub(crate) fn has_name(&self, replica: ReplicaId, name: &str) -> bool {
        self.directories.keys().any(|(of, id)| *of == replica && staging_name(*id) == name)
    }

    /// Stops tracking a staging directory whose files were installed as the replica's current checkpoint. Returns
    /// whether this process verified those files.
    pub(crate) fn installed(&mut self, replica: ReplicaId, staging: StagingId) -> bool {
        let is_verified = self.directories.remove(&(replica, staging)).is_some_and(|staging| staging.is_verified);
        self.catching_up.extend(is_verified.then_some(replica));
        is_verified
    }

    /// Stops trusting the files that a replica installed with its last Raft snapshot, so that they are verified again
    /// if a later snapshot reuses them. Called when the replica has caught up, or when its files may be corrupt.
    pub(crate) fn end_rounds(&mut self, replica: ReplicaId) {
        self.catching_up.remove(&replica);
    }

    /// Stops tracking all staging directories of a replica whose entire directory is being removed.
    pub(crate) fn drop_replica(&mut self, replica: ReplicaId) {
        self.directories.retain(|(of, _), _| *of != replica);
        self.end_rounds(replica);
    }

    /// Removes a staging directory from disk, and stops tracking it.
    pub(crate) fn discard(
        &mut self,
        files: &mut dyn FileDisk,
        replica: ReplicaId,
        staging: StagingId,
    ) -> Result<(), DiskError> {
        self.directories.remove(&(replica, staging));
        files.remove(&staging_directory(replica, staging))
    }

    /// Writes a received chunk if it starts exactly where the file currently ends, and ignores it otherwise. Either
    /// way, the returned event has the offset of the next expected chunk.
    pub(crate) fn write_piece(
        &mut self,
        files: &mut dyn FileDisk,
        replica: ReplicaId,
        id: StagingId,
        file: u32,
        offset: u64,
        bytes: &Bytes,
    ) -> Result<CheckpointEvent, TaskError> {
        let unknown = || TaskError::Files(CorruptFile("no such file is being gathered".to_owned()));
        let staging =
            self.directories.get_mut(&(replica, id)).filter(|staging| !staging.is_verified).ok_or_else(unknown)?;
        let description = staging.manifest.files.get(file as usize).ok_or_else(unknown)?;
        let received = staging.received.get_mut(file as usize).ok_or_else(unknown)?;

        // A chunk may be a duplicate, or follow a lost one. It is then dropped, and the event tells the sender where to
        // resume.
        point!(PieceElsewhere if offset != *received);
        if offset == *received {
            let end = offset + bytes.len() as u64;
            if end > description.bytes {
                return Err(CorruptFile(format!("{} has more bytes than were offered", description.name)).into());
            }

            let path = format!("{}/{}", staging_directory(replica, id), description.name);
            files.write(&path, offset, bytes).map_err(stage_failure)?;
            *received = end;

            staging.unsynced_pieces += 1;
            if staging.unsynced_pieces >= UNSYNCED_PIECES_MAX {
                staging.unsynced_pieces = 0;
                files.sync(&path).map_err(staging_sync_error)?;
            }
        }

        debug_assert!(*received <= description.bytes, "no more of a file is kept than was offered");
        Ok(CheckpointEvent::PieceWritten { replica, staging: id, file, next_offset: *received })
    }
}

/// A task that prepares a staging directory for a peer's checkpoint, reusing any files that are already present
/// locally.
pub(crate) struct StageTask {
    replica: ReplicaId,
    manifest: Manifest,
    staging: StagingId,
    next: usize,
    received: Vec<u64>,
    kept: usize,
    copy: Option<LocalCopy>,
    has_begun: bool,
}

/// The progress of copying or hard-linking a local checkpoint file into a staging directory, instead of fetching it
/// from the peer. The file's hash is checked as it is read.
struct LocalCopy {
    /// The path of the local file to copy, or `None` if the file was hard-linked and only its hash needs to be checked.
    from: Option<String>,
    to: String,
    offset: u64,
    hasher: XxHash3_128,
    /// The hash stored at the end of the file, as read from disk. It is checked too, since these bytes can be corrupt
    /// like any others.
    tail: Vec<u8>,
}

impl StageTask {
    pub(crate) fn new(replica: ReplicaId, manifest: Manifest) -> Self {
        let staging = manifest.staging();
        let received = vec![0; manifest.files.len()];
        Self { replica, manifest, staging, next: 0, received, kept: 0, copy: None, has_begun: false }
    }

    pub(crate) fn id(&self) -> (ReplicaId, StagingId) {
        (self.replica, self.staging)
    }

    pub(crate) fn step(
        &mut self,
        files: &mut dyn FileDisk,
        stagings: &mut Stagings,
        known: Option<&ReplicaFiles>,
        step: &mut StepReport,
    ) -> Result<Progress, TaskError> {
        if !self.has_begun {
            // The manifest comes from a peer and its file names become paths, so validate it before creating anything.
            check_manifest(&self.manifest)?;
            self.begin(files, stagings)?;
            self.has_begun = true;
            return Ok(Progress::More);
        }
        if self.copy.is_some() {
            self.continue_copy(files, step)?;
            return Ok(Progress::More);
        }
        let Some(file) = self.manifest.files.get(self.next) else {
            self.staged(stagings, step);
            return Ok(Progress::Done);
        };

        // Skip reading linked files only in a follow-up round, and only for an unbroken run starting at the base,
        // because verification treats that run as the replica's own state.
        let is_follow_up_round = stagings.catching_up.contains(&self.replica)
            && self.kept == self.next
            && known.is_some_and(|known| known.is_loaded);

        // Outside a follow-up round, resume a file that an earlier stream started, even if the replica has that file
        // too.
        let known = known.filter(|_| is_follow_up_round || self.received[self.next] == 0);
        let Some(known) = known.filter(|known| known.files.iter().any(|have| have.description == *file)) else {
            self.next += 1;
            return Ok(Progress::More);
        };

        let from = format!("{}/{}", known.directory(self.replica), file.name);
        let to = format!("{}/{}", staging_directory(self.replica, self.staging), file.name);
        // An earlier stream may have left a peer's data under this name.
        files.remove(&to)?;
        self.received[self.next] = 0;
        let is_linked = files.link(&from, &to)?;
        if is_linked && is_follow_up_round {
            self.received[self.next] = file.bytes;
            self.kept += 1;
            self.next += 1;
        } else {
            // The replica's own file may be corrupt, so it counts as received only once its hash has been checked.
            let from = (!is_linked).then_some(from);
            self.copy = Some(LocalCopy { from, to, offset: 0, hasher: XxHash3_128::new(), tail: Vec::new() });
        }
        Ok(Progress::More)
    }

    /// Creates the staging directory for an incoming checkpoint, keeping any files from an interrupted transfer of the
    /// same checkpoint. The directory is registered immediately, so that a concurrent checkpoint load doesn't remove it
    /// as unused.
    fn begin(&mut self, files: &mut dyn FileDisk, stagings: &mut Stagings) -> Result<(), TaskError> {
        let directory = staging_directory(self.replica, self.staging);

        // The progress of each file is tracked only in memory. Without that record the directory's contents are
        // unknown, so start with an empty directory.
        let earlier = stagings.directories.remove(&self.id()).filter(|earlier| earlier.manifest == self.manifest);
        match earlier {
            Some(earlier) => self.received = earlier.received,
            None => files.remove(&directory)?,
        }
        files.create_directory(&directory).map_err(stage_failure)?;

        // Keep verified directories, since a snapshot install in the WAL may refer to them.
        let others =
            stagings.directories.iter().filter(|((replica, _), other)| *replica == self.replica && !other.is_verified);
        for id in others.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.take_over(files, stagings, id)?;
        }

        debug_assert_eq!(self.received.len(), self.manifest.files.len(), "each file has its count of bytes");
        debug_assert!(
            stagings.directories.iter().all(|((replica, _), other)| *replica != self.replica || other.is_verified),
            "a replica fills one staging directory at a time"
        );
        self.register(stagings);
        Ok(())
    }

    fn register(&self, stagings: &mut Stagings) {
        let manifest = self.manifest.clone();
        let received = self.received.clone();
        let kept = self.kept;
        stagings
            .directories
            .insert(self.id(), Staging { manifest, received, kept, unsynced_pieces: 0, is_verified: false });
    }

    /// Salvages files from an interrupted transfer of a different checkpoint. Moves the files that both checkpoints
    /// share from that transfer's staging directory (`other`) into this one, and then removes `other`.
    fn take_over(
        &mut self,
        files: &mut dyn FileDisk,
        stagings: &mut Stagings,
        other: (ReplicaId, StagingId),
    ) -> Result<(), TaskError> {
        let Some(old) = stagings.directories.get(&other) else { return Ok(()) };
        let (from, to) = (staging_directory(other.0, other.1), staging_directory(self.replica, self.staging));

        for (file, received) in
            self.manifest.files.iter().zip(&mut self.received).filter(|(_, received)| **received == 0)
        {
            let had = old.manifest.files.iter().zip(&old.received).find(|(had, bytes)| *had == file && **bytes > 0);
            if let Some((_, had)) = had {
                point!(StagedFileTakenOver);
                match files.rename(&format!("{from}/{}", file.name), &format!("{to}/{}", file.name)) {
                    Ok(()) => *received = *had,
                    // Fetch the file again instead. Returning an error would leave the old directory in place, so every
                    // later stream would fail too.
                    Err(error) if error.kind == DiskErrorKind::NotFound => {}
                    Err(error) => return Err(stage_failure(error)),
                }
            }
        }

        // A rename across directories is durable once both are fsynced. Fsync the old directory before removing it,
        // unless the whole directory is already gone.
        match files.sync_directory(&from) {
            Err(error) if error.kind == DiskErrorKind::NotFound => {}
            synced => synced?,
        }
        files.sync_directory(&to)?;
        Ok(stagings.discard(files, other.0, other.1)?)
    }

    fn continue_copy(&mut self, files: &mut dyn FileDisk, step: &mut StepReport) -> Result<(), TaskError> {
        let (Some(copy), Some(file)) = (&mut self.copy, self.manifest.files.get(self.next)) else { return Ok(()) };

        // Treat a read error as end of file. The check below then fails, and the file is fetched from the peer.
        let bytes = files.read(copy.from.as_ref().unwrap_or(&copy.to), copy.offset, STEP_BYTES_MAX).unwrap_or_default();

        let hashed = file.bytes - HASH_BYTES as u64;
        let before_hash = hashed.saturating_sub(copy.offset).min(bytes.len() as u64);
        let (hashed, tail) = bytes.split_at(usize::try_from(before_hash).unwrap_or(bytes.len()));
        copy.hasher.write(hashed);
        copy.tail.extend_from_slice(tail);

        if copy.from.is_some() && !bytes.is_empty() {
            files.write(&copy.to, copy.offset, &bytes).map_err(stage_failure)?;
        }
        copy.offset += bytes.len() as u64;
        step.bytes += bytes.len();

        let is_whole =
            copy.offset == file.bytes && copy.hasher.finish_128() == file.hash && copy.tail == file.hash.to_le_bytes();
        point!(FileWasHere if is_whole);
        if is_whole {
            self.received[self.next] = file.bytes;
        } else if bytes.is_empty() || copy.offset >= file.bytes {
            point!(LocalFileCorrupt);
            files.remove(&copy.to)?;
        } else {
            return Ok(());
        }

        self.copy = None;
        self.next += 1;
        Ok(())
    }

    fn staged(&self, stagings: &mut Stagings, step: &mut StepReport) {
        let missing = self.manifest.files.iter().zip(&self.received).zip(0..);
        let missing = missing.filter(|((file, received), _)| file.bytes != **received);
        let missing = missing.map(|((_, received), number)| (number, *received)).collect();
        self.register(stagings);
        step.events.push(CheckpointEvent::Staged { replica: self.replica, staging: self.staging, missing });
    }
}

/// Checks that the manifest lists a base followed by deltas with increasing indexes, ending at the checkpoint's index.
fn check_manifest(manifest: &Manifest) -> Result<(), CorruptFile> {
    let bad = |what: &str| Err(CorruptFile(format!("the list of files {what}")));
    if manifest.files.is_empty() || manifest.files.len() > MANIFEST_FILES_MAX {
        return bad("is empty or too long");
    }
    let mut last: Option<LogIndex> = None;
    for file in &manifest.files {
        match parse_file_name(&file.name) {
            Some((FileKind::Base, index)) if last.is_none() => last = Some(index),
            Some((FileKind::Delta, index)) if last.is_some_and(|last| last < index) => last = Some(index),
            _ => return bad("is not a base and deltas that rise"),
        }
        if file.bytes <= HASH_BYTES as u64 {
            return bad("has a file that can't be one");
        }
    }
    if last == Some(manifest.index) { Ok(()) } else { bad("does not end at its index") }
}
