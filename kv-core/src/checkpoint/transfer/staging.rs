//! Staging: collects the files of a peer's checkpoint in a directory named after them, and verifies them before they
//! are used.
//!
//! Files that the replica already has are copied, and verified on the way: a damaged one is fetched instead. When a
//! stream breaks off, its files are kept. The next stream of the same checkpoint continues in the middle of a file, and
//! a stream of another checkpoint takes over the files that both share. So a replica has at most one directory that is
//! being filled. Kept files are verified with all others. If verification fails, the directory is removed and the next
//! stream starts over.
//!
//! Invariant: the name of a staging directory does not prove its content, because the same files may be fetched again
//! under it. Only the note that the verification writes last proves that the files are synced and verified.
//!
//! A staging directory is removed when the process restarts, unless the log's install names it. After a power failure,
//! files that were never synced may be incomplete, and it would cost more to find that out at the end of a stream than
//! to start over.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3;

use crate::{
    checkpoint::{
        chain::{chains, confirmed::note_confirmed, known::ReplicaFiles, staging_directory, staging_name},
        format::{HASH_BYTES, Kind, file_writer::parse_file_name, merged_reader::MergedReader},
        job::{CheckpointEvent, MANIFEST_FILES_MAX, Manifest},
        step::{Damaged, Failure, Progress, SLICE_BYTES_MAX, Slice, StepReport},
    },
    model::types::{LogIndex, ReplicaId},
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk},
        log::record::StagingId,
    },
};

/// A staging directory that was made by this process.
#[derive(Debug)]
struct Staging {
    manifest: Manifest,
    /// The number of bytes received of each file in the manifest, without gaps from its start.
    received: Vec<u64>,
    /// Whether the directory is synced and verified.
    is_verified: bool,
}

/// Converts a disk error. If there is no room for a peer's files, only the staging directory is given up; an I/O error
/// stops the process.
fn stage_failure(error: DiskError) -> Failure {
    match error.kind {
        // A full disk must not stop the process because of a peer's files.
        DiskErrorKind::Full | DiskErrorKind::NotFound => Failure::Files(Damaged(error.message)),
        DiskErrorKind::Io => Failure::Disk(error),
    }
}

/// A file that is lost before its sync ends only the stream. Any other failure of a sync ends the process.
fn lost_or_fatal(error: DiskError) -> Failure {
    if error.kind == DiskErrorKind::NotFound { stage_failure(error) } else { error.into() }
}

/// The staging directories that this process has made.
#[derive(Debug, Default)]
pub(crate) struct Stagings(BTreeMap<(ReplicaId, StagingId), Staging>);

impl Stagings {
    /// Whether a directory is synced and verified; `None` if this process has not made it.
    pub(crate) fn is_verified(&self, replica: ReplicaId, staging: StagingId) -> Option<bool> {
        self.0.get(&(replica, staging)).map(|staging| staging.is_verified)
    }

    /// Whether this name in a replica's directory is that of one of them.
    pub(crate) fn has_name(&self, replica: ReplicaId, name: &str) -> bool {
        self.0.keys().any(|(of, id)| *of == replica && staging_name(*id) == name)
    }

    /// Forgets a directory that a load has renamed to a set.
    pub(crate) fn installed(&mut self, replica: ReplicaId, staging: StagingId) {
        self.0.remove(&(replica, staging));
    }

    /// Forgets those of a replica whose whole directory is removed.
    pub(crate) fn drop_replica(&mut self, replica: ReplicaId) {
        self.0.retain(|(of, _), _| *of != replica);
    }

    /// Removes a staging directory.
    pub(crate) fn discard<F: FileDisk>(
        &mut self,
        files: &mut F,
        replica: ReplicaId,
        staging: StagingId,
    ) -> Result<(), DiskError> {
        self.0.remove(&(replica, staging));
        files.remove(&staging_directory(replica, staging))
    }

    /// Writes a piece if it continues its file. In any case the event has the offset of the next piece.
    pub(crate) fn write_piece<F: FileDisk>(
        &mut self,
        files: &mut F,
        (replica, id): (ReplicaId, StagingId),
        (file, offset): (u32, u64),
        bytes: &Bytes,
    ) -> Result<CheckpointEvent, Failure> {
        let unknown = || Failure::Files(Damaged("no such file is being gathered".to_owned()));
        let staging = self.0.get_mut(&(replica, id)).filter(|staging| !staging.is_verified).ok_or_else(unknown)?;
        let description = staging.manifest.files.get(file as usize).ok_or_else(unknown)?;
        let received = staging.received.get_mut(file as usize).ok_or_else(unknown)?;
        point!(PieceElsewhere if offset != *received);
        if offset == *received {
            let end = offset + bytes.len() as u64;
            if end > description.bytes {
                return Err(Damaged(format!("{} has more bytes than were offered", description.name)).into());
            }
            let path = format!("{}/{}", staging_directory(replica, id), description.name);
            files.write(&path, offset, bytes).map_err(stage_failure)?;
            *received = end;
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
    copy: Option<Copy>,
    has_begun: bool,
}

struct Copy {
    from: String,
    to: String,
    offset: u64,
    hasher: Xxh3,
    /// The hash at the end of the copied file. It can be damaged too.
    tail: Vec<u8>,
}

impl StageTask {
    pub(crate) fn new(replica: ReplicaId, manifest: Manifest) -> Self {
        let staging = manifest.staging();
        let received = vec![0; manifest.files.len()];
        Self { replica, manifest, staging, next: 0, received, copy: None, has_begun: false }
    }

    pub(crate) fn id(&self) -> (ReplicaId, StagingId) {
        (self.replica, self.staging)
    }

    pub(crate) fn step<F: FileDisk>(
        &mut self,
        files: &mut F,
        stagings: &mut Stagings,
        known: Option<&ReplicaFiles>,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        if !self.has_begun {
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
        let known = known.filter(|_| self.received[self.next] == 0);
        match known.filter(|known| known.files.iter().any(|have| have.description == *file)) {
            Some(known) => {
                let from = format!("{}/{}", known.directory(self.replica), file.name);
                let to = format!("{}/{}", staging_directory(self.replica, self.staging), file.name);
                self.copy = Some(Copy { from, to, offset: 0, hasher: Xxh3::new(), tail: Vec::new() });
            }
            None => self.next += 1,
        }
        Ok(Progress::More)
    }

    /// Makes the directory, with the files that an earlier stream of the same checkpoint has left. It is registered at
    /// once, so that a load, which removes unused directories, leaves it alone.
    fn begin<F: FileDisk>(&mut self, files: &mut F, stagings: &mut Stagings) -> Result<(), Failure> {
        let directory = staging_directory(self.replica, self.staging);
        let earlier = stagings.0.remove(&self.id()).filter(|earlier| earlier.manifest == self.manifest);
        match earlier {
            Some(earlier) => self.received = earlier.received,
            None => files.remove(&directory)?,
        }
        files.create_directory(&directory).map_err(stage_failure)?;
        let others = stagings.0.iter().filter(|((replica, _), other)| *replica == self.replica && !other.is_verified);
        for id in others.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.take_over(files, stagings, id)?;
        }
        debug_assert_eq!(self.received.len(), self.manifest.files.len(), "each file has its count of bytes");
        debug_assert!(
            stagings.0.iter().all(|((replica, _), other)| *replica != self.replica || other.is_verified),
            "a replica fills one staging directory at a time"
        );
        let (manifest, received) = (self.manifest.clone(), self.received.clone());
        stagings.0.insert(self.id(), Staging { manifest, received, is_verified: false });
        Ok(())
    }

    /// Takes over the shared files of another checkpoint that was being collected, and removes its directory.
    fn take_over<F: FileDisk>(
        &mut self,
        files: &mut F,
        stagings: &mut Stagings,
        other: (ReplicaId, StagingId),
    ) -> Result<(), Failure> {
        let Some(old) = stagings.0.get(&other) else { return Ok(()) };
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

    fn continue_copy<F: FileDisk>(&mut self, files: &mut F, step: &mut StepReport) -> Result<(), Failure> {
        let (Some(copy), Some(file)) = (&mut self.copy, self.manifest.files.get(self.next)) else { return Ok(()) };
        let bytes = files.read(&copy.from, copy.offset, SLICE_BYTES_MAX).unwrap_or_default();
        let hashed = file.bytes - HASH_BYTES as u64;
        let before_hash = hashed.saturating_sub(copy.offset).min(bytes.len() as u64);
        let (hashed, tail) = bytes.split_at(usize::try_from(before_hash).unwrap_or(bytes.len()));
        copy.hasher.update(hashed);
        copy.tail.extend_from_slice(tail);
        if !bytes.is_empty() {
            files.write(&copy.to, copy.offset, &bytes).map_err(stage_failure)?;
        }
        copy.offset += bytes.len() as u64;
        step.bytes += bytes.len();
        let is_whole =
            copy.offset == file.bytes && copy.hasher.digest128() == file.hash && copy.tail == file.hash.to_le_bytes();
        point!(FileWasHere if is_whole);
        if is_whole {
            self.received[self.next] = file.bytes;
        } else if bytes.is_empty() || copy.offset >= file.bytes {
            point!(FileHereWasRotten);
            files.remove(&copy.to)?;
        } else {
            return Ok(());
        }
        self.copy = None;
        self.next += 1;
        Ok(())
    }

    fn staged(&mut self, stagings: &mut Stagings, step: &mut StepReport) {
        let lacking = self.manifest.files.iter().zip(&self.received).zip(0..);
        let lacking = lacking.filter(|((file, received), _)| file.bytes != **received);
        let lacking = lacking.map(|((_, received), number)| (number, *received)).collect();
        let (manifest, received) = (self.manifest.clone(), std::mem::take(&mut self.received));
        stagings.0.insert(self.id(), Staging { manifest, received, is_verified: false });
        step.events.push(CheckpointEvent::Staged { replica: self.replica, staging: self.staging, lacking });
    }
}

/// Checks that the manifest lists a base, then deltas with rising indexes, up to the index of the checkpoint.
fn check_manifest(manifest: &Manifest) -> Result<(), Damaged> {
    let bad = |what: &str| Err(Damaged(format!("the list of files {what}")));
    if manifest.files.is_empty() || manifest.files.len() > MANIFEST_FILES_MAX {
        return bad("is empty or too long");
    }
    let mut last: Option<LogIndex> = None;
    for file in &manifest.files {
        match parse_file_name(&file.name) {
            Some((Kind::Base, index)) if last.is_none() => last = Some(index),
            Some((Kind::Delta, index)) if last.is_some_and(|last| last < index) => last = Some(index),
            _ => return bad("is not a base and deltas that rise"),
        }
        if file.bytes <= HASH_BYTES as u64 {
            return bad("has a file that can't be one");
        }
    }
    if last == Some(manifest.index) { Ok(()) } else { bad("does not end at its index") }
}

/// The task that syncs a staging directory and verifies it.
pub(crate) struct VerifyTask {
    replica: ReplicaId,
    staging: StagingId,
    phase: Phase,
}

enum Phase {
    Begin,
    Sync(VecDeque<String>),
    Prove(MergedReader),
}

impl VerifyTask {
    pub(crate) fn new(replica: ReplicaId, staging: StagingId) -> Self {
        Self { replica, staging, phase: Phase::Begin }
    }

    pub(crate) fn id(&self) -> (ReplicaId, StagingId) {
        (self.replica, self.staging)
    }

    pub(crate) fn step<F: FileDisk>(
        &mut self,
        files: &mut F,
        stagings: &mut Stagings,
        mut slice: Slice,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        let Some(staging) = stagings.0.get(&self.id()) else {
            return Err(Damaged("no such files are being gathered".to_owned()).into());
        };
        let directory = staging_directory(self.replica, self.staging);
        let names: VecDeque<String> = staging.manifest.files.iter().map(|file| file.name.clone()).collect();
        match &mut self.phase {
            Phase::Begin => {
                let mut sizes = staging.manifest.files.iter().zip(&staging.received);
                if !sizes.all(|(file, received)| file.bytes == *received) {
                    return Err(Damaged("files are lacking".to_owned()).into());
                }
                self.phase = Phase::Sync(names);
            }
            Phase::Sync(left) => match left.pop_front() {
                Some(name) => files.sync(&format!("{directory}/{name}")).map_err(lost_or_fatal)?,
                None => {
                    files.sync_directory(&directory).map_err(lost_or_fatal)?;
                    self.phase = Phase::Prove(open_as_offered(files, &directory, &staging.manifest)?);
                }
            },
            Phase::Prove(merge) => {
                let is_end = merge.slice(files, &mut slice, &mut Vec::new())?;
                slice.report(step);
                if is_end {
                    self.proven(files, stagings, step)?;
                    return Ok(Progress::Done);
                }
            }
        }
        Ok(Progress::More)
    }

    /// Completes the verification. Peers only send confirmed checkpoints, so this one is noted as confirmed as well.
    fn proven<F: FileDisk>(
        &mut self,
        files: &mut F,
        stagings: &mut Stagings,
        step: &mut StepReport,
    ) -> Result<(), Failure> {
        let Phase::Prove(merge) = &self.phase else { return Ok(()) };
        let newest = merge.readers().last().expect("an empty manifest is refused");
        let header = newest.end().footer.footer.header.clone();
        let staging = stagings.0.get_mut(&(self.replica, self.staging)).expect("it was there when the step began");
        if merge.digest(&header) != staging.manifest.digest {
            return Err(Damaged("the files do not add up to their digest".to_owned()).into());
        }
        let directory = staging_directory(self.replica, self.staging);
        let confirmed = (staging.manifest.index, staging.manifest.digest);
        note_confirmed(files, &directory, confirmed, |_| false).map_err(stage_failure)?;
        staging.is_verified = true;
        step.events.push(CheckpointEvent::Verified { replica: self.replica, staging: self.staging, header });
        Ok(())
    }
}

/// Opens the files, and checks that they are exactly those of the manifest, each based on the one before.
fn open_as_offered<F: FileDisk>(files: &mut F, staging: &str, manifest: &Manifest) -> Result<MergedReader, Failure> {
    let chain = chains(files, staging)?.chains.into_iter().next();
    let chain = chain.ok_or_else(|| Damaged("the files do not stand on each other".to_owned()))?;
    let header = &chain.footer.header;
    let is_offered = chain.files.iter().map(|file| &file.description).eq(&manifest.files)
        && (header.index, header.term) == (manifest.index, manifest.term)
        && chain.footer.digest == manifest.digest;
    if !is_offered {
        return Err(Damaged("the files are not those that were offered".to_owned()).into());
    }
    Ok(MergedReader::open(files, staging, &chain.names())?)
}
