//! Staging: collects the files of a peer's checkpoint in a directory named after them, where they are
//! [verified](super::verify) before they are used.
//!
//! Files that the replica already has are linked, or copied on a disk without links. Their hashes are checked, and a
//! damaged one is fetched instead. Only in a *further round*, when the replica has not caught up with its last snapshot
//! and needs the next, links are not read: rounds must get shorter, and these files have just been verified.
//!
//! When a stream breaks off, its files are kept. The next stream of the same checkpoint continues in the middle of a
//! file, and a stream of another checkpoint takes over the files that both share. So a replica has at most one directory
//! that is being filled. Kept files are verified with all others. If verification fails, the directory is removed and
//! the next stream starts over.
//!
//! Invariant: the name of a staging directory does not prove its content, because the same files may be fetched again
//! under it. Only the note that the verification writes last proves that the files are synced and verified.
//!
//! A staging directory is removed when the process restarts, unless the log's install names it. After a power failure,
//! files that were never synced may be incomplete, and it would cost more to find that out at the end of a stream than
//! to start over.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        chain::{replica_files::ReplicaFiles, staging_directory, staging_name},
        format::{FileKind, HASH_BYTES, file_writer::parse_file_name},
        job::{CheckpointEvent, MANIFEST_FILES_MAX, Manifest},
        step::{CorruptFile, Progress, SLICE_BYTES_MAX, StepReport, TaskError},
    },
    model::types::{LogIndex, ReplicaId},
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk},
        log::record::StagingId,
    },
};

/// A file is synced after so many pieces, 2 MiB. A sync of the log may have to wait for all that the device is given at once.
const UNSYNCED_PIECES_MAX: u32 = 8;

/// A staging directory that was made by this process.
#[derive(Debug)]
pub(super) struct Staging {
    pub(super) manifest: Manifest,
    /// The number of bytes received of each file in the manifest, without gaps from its start.
    pub(super) received: Vec<u64>,
    /// So many of the first files are links to those of an earlier round.
    pub(super) kept: usize,
    /// Pieces written since the last sync.
    unsynced_pieces: u32,
    /// Whether the directory is synced and verified.
    pub(super) is_verified: bool,
}

/// Converts a disk error. If there is no room for a peer's files, only the staging directory is given up; an I/O error
/// stops the process.
pub(super) fn stage_failure(error: DiskError) -> TaskError {
    match error.kind {
        // A full disk must not stop the process because of a peer's files.
        DiskErrorKind::Full | DiskErrorKind::NotFound => TaskError::Files(CorruptFile(error.message)),
        DiskErrorKind::Io => TaskError::Disk(error),
    }
}

/// A file that is lost before its sync ends only the stream. Any other failure of a sync ends the process.
pub(super) fn lost_or_fatal(error: DiskError) -> TaskError {
    if error.kind == DiskErrorKind::NotFound { stage_failure(error) } else { error.into() }
}

/// The staging directories that this process has made.
#[derive(Debug, Default)]
pub(crate) struct Stagings {
    pub(super) directories: BTreeMap<(ReplicaId, StagingId), Staging>,
    /// Replicas whose next snapshot is a further round.
    in_rounds: BTreeSet<ReplicaId>,
}

impl Stagings {
    /// Whether a directory is synced and verified; `None` if this process has not made it.
    pub(crate) fn is_verified(&self, replica: ReplicaId, staging: StagingId) -> Option<bool> {
        self.directories.get(&(replica, staging)).map(|staging| staging.is_verified)
    }

    /// Whether this name in a replica's directory is that of one of them.
    pub(crate) fn has_name(&self, replica: ReplicaId, name: &str) -> bool {
        self.directories.keys().any(|(of, id)| *of == replica && staging_name(*id) == name)
    }

    /// Forgets a directory that a load has renamed to a set. Returns whether this process has verified it.
    pub(crate) fn installed(&mut self, replica: ReplicaId, staging: StagingId) -> bool {
        let is_verified = self.directories.remove(&(replica, staging)).is_some_and(|staging| staging.is_verified);
        self.in_rounds.extend(is_verified.then_some(replica));
        is_verified
    }

    /// The replica has caught up, or its files are in doubt: its next snapshot reads all that it keeps.
    pub(crate) fn end_rounds(&mut self, replica: ReplicaId) {
        self.in_rounds.remove(&replica);
    }

    /// Forgets those of a replica whose whole directory is removed.
    pub(crate) fn drop_replica(&mut self, replica: ReplicaId) {
        self.directories.retain(|(of, _), _| *of != replica);
        self.end_rounds(replica);
    }

    /// Removes a staging directory.
    pub(crate) fn discard(
        &mut self,
        files: &mut dyn FileDisk,
        replica: ReplicaId,
        staging: StagingId,
    ) -> Result<(), DiskError> {
        self.directories.remove(&(replica, staging));
        files.remove(&staging_directory(replica, staging))
    }

    /// Writes a piece if it continues its file. In any case the event has the offset of the next piece.
    pub(crate) fn write_piece(
        &mut self,
        files: &mut dyn FileDisk,
        (replica, id): (ReplicaId, StagingId),
        (file, offset): (u32, u64),
        bytes: &Bytes,
    ) -> Result<CheckpointEvent, TaskError> {
        let unknown = || TaskError::Files(CorruptFile("no such file is being gathered".to_owned()));
        let staging =
            self.directories.get_mut(&(replica, id)).filter(|staging| !staging.is_verified).ok_or_else(unknown)?;
        let description = staging.manifest.files.get(file as usize).ok_or_else(unknown)?;
        let received = staging.received.get_mut(file as usize).ok_or_else(unknown)?;

        // A piece may come twice, or after one that was lost. It is then dropped, and the event says where to go on.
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
                files.sync(&path).map_err(lost_or_fatal)?;
            }
        }

        debug_assert!(*received <= description.bytes, "no more of a file is kept than was offered");
        Ok(CheckpointEvent::PieceWritten { replica, staging: id, file, next_offset: *received })
    }
}

/// The task that prepares a staging directory.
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

/// A file of the replica whose hash is being checked.
struct LocalCopy {
    /// `None` for a link, which needs no copy.
    from: Option<String>,
    to: String,
    offset: u64,
    hasher: XxHash3_128,
    /// The hash at the end of the copied file. It can be damaged too.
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
            // The manifest comes from a peer and its names become paths, so it is checked before anything is created.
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

        // Links go unread only in a further round, and only in an unbroken run from the base on, because the
        // verification takes that run for the replica's own state.
        let is_further_round = stagings.in_rounds.contains(&self.replica)
            && self.kept == self.next
            && known.is_some_and(|known| known.is_loaded);

        // Outside such a round, a file that an earlier stream has begun is continued, even if the replica has it too.
        let known = known.filter(|_| is_further_round || self.received[self.next] == 0);
        let Some(known) = known.filter(|known| known.files.iter().any(|have| have.description == *file)) else {
            self.next += 1;
            return Ok(Progress::More);
        };

        let from = format!("{}/{}", known.directory(self.replica), file.name);
        let to = format!("{}/{}", staging_directory(self.replica, self.staging), file.name);
        // An earlier stream may have left a peer's bytes under this name.
        files.remove(&to)?;
        self.received[self.next] = 0;
        let is_linked = files.link(&from, &to)?;
        if is_linked && is_further_round {
            self.received[self.next] = file.bytes;
            self.kept += 1;
            self.next += 1;
        } else {
            // The replica's own file may have rotted, so it counts as received only once its hash is checked.
            let from = (!is_linked).then_some(from);
            self.copy = Some(LocalCopy { from, to, offset: 0, hasher: XxHash3_128::new(), tail: Vec::new() });
        }
        Ok(Progress::More)
    }

    /// Makes the directory, with the files that an earlier stream of the same checkpoint has left. It is registered at
    /// once, so that a load, which removes unused directories, leaves it alone.
    fn begin(&mut self, files: &mut dyn FileDisk, stagings: &mut Stagings) -> Result<(), TaskError> {
        let directory = staging_directory(self.replica, self.staging);

        // Only this process knows how much of each file has arrived. Without that record the directory's content is
        // unknown, and it starts empty.
        let earlier = stagings.directories.remove(&self.id()).filter(|earlier| earlier.manifest == self.manifest);
        match earlier {
            Some(earlier) => self.received = earlier.received,
            None => files.remove(&directory)?,
        }
        files.create_directory(&directory).map_err(stage_failure)?;

        // Verified directories stay, since an install in the log may name them.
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

    /// Takes over the shared files of another checkpoint that was being collected, and removes its directory.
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
                    // The file is fetched again. A failure would keep the old directory, and so recur with each stream.
                    Err(error) if error.kind == DiskErrorKind::NotFound => {}
                    Err(error) => return Err(stage_failure(error)),
                }
            }
        }

        // A rename between directories is durable once both are synced. The old directory must be synced before it is
        // removed, unless it is lost as a whole.
        match files.sync_directory(&from) {
            Err(error) if error.kind == DiskErrorKind::NotFound => {}
            synced => synced?,
        }
        files.sync_directory(&to)?;
        Ok(stagings.discard(files, other.0, other.1)?)
    }

    fn continue_copy(&mut self, files: &mut dyn FileDisk, step: &mut StepReport) -> Result<(), TaskError> {
        let (Some(copy), Some(file)) = (&mut self.copy, self.manifest.files.get(self.next)) else { return Ok(()) };

        // A read error counts as the end of the file. The check below then fails, and the file is fetched from the
        // peer.
        let bytes =
            files.read(copy.from.as_ref().unwrap_or(&copy.to), copy.offset, SLICE_BYTES_MAX).unwrap_or_default();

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

/// Checks that the manifest lists a base, then deltas with rising indexes, up to the index of the checkpoint.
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
