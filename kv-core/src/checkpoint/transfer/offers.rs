//! Tracks offers: checkpoints that are being streamed to peers or to a backup. Their files are retained until the
//! stream finishes, even if they are compacted in the meantime.
//!
//! Files are hashed as they are read. A receiver would reject a file that was corrupted after it was loaded, so the
//! sender must detect the corruption itself, or it would resend the file forever.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        chain::{names, replica_files::ReplicaFiles},
        format::{file_reader::read_trailer, file_writer::parse_file_name},
        job::{CheckpointEvent, FileDescription, MANIFEST_FILES_MAX, Manifest},
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    state::record::Footer,
    storage::disk::{DiskError, FileDisk},
};

/// Maximum size of a checkpoint file chunk sent to a peer.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of checkpoints that a node streams to its peers concurrently. Attempts to start another stream fail.
pub const OFFERS_MAX: usize = 16;

/// A checkpoint that is being streamed. Holds the paths of its files, in manifest order.
#[derive(Debug)]
struct Offer {
    shard: ShardId,
    replica: ReplicaId,
    index: LogIndex,
    paths: Vec<String>,
    reading: Option<FileProgress>,
    /// Whether the checkpoint is being streamed to a peer rather than to a backup.
    is_for_peer: bool,
}

/// The running hash of a checkpoint file that is being streamed, in order from its first byte.
struct FileProgress {
    file: u32,
    offset: u64,
    hasher: Box<XxHash3_128>,
}

/// An error reporting that a checkpoint file turned out to be corrupt while it was being streamed. The corruption
/// happened after the file was loaded.
#[derive(Debug)]
pub(crate) struct CorruptOfferedFile {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    pub(crate) reason: String,
}

/// Size of the hash at the end of a checkpoint file, which covers all preceding bytes.
const HASH_BYTES: u64 = 16;

/// Tracks the checkpoints that are being streamed to peers or backups, and keeps their files on disk until the streams
/// finish.
#[derive(Debug)]
pub(crate) struct Offers {
    /// Maximum size of a file chunk returned by one read.
    pub(crate) chunk_bytes_max: usize,
    offers: BTreeMap<u64, Offer>,
    /// The paths of obsolete checkpoint files that can't be deleted yet, because they are still being streamed to a
    /// peer or a backup.
    unneeded: BTreeSet<String>,
    /// For each replica, the log index of a checkpoint that must not be compacted between two Raft snapshot transfers.
    /// The second snapshot may reuse that checkpoint's files.
    pins: BTreeMap<ReplicaId, LogIndex>,
}

impl Default for Offers {
    fn default() -> Self {
        Self {
            chunk_bytes_max: CHUNK_BYTES_MAX,
            offers: BTreeMap::new(),
            unneeded: BTreeSet::new(),
            pins: BTreeMap::new(),
        }
    }
}

impl Offers {
    /// Makes a replica's newest quorum-confirmed checkpoint available for streaming. Unconfirmed checkpoints never
    /// leave the node: if a wrong state were copied to other replicas, it could outvote the correct one.
    pub(crate) fn offer(
        &mut self,
        disk: &mut dyn FileDisk,
        stream: u64,
        shard: ShardId,
        replica: ReplicaId,
        known: Option<&ReplicaFiles>,
        is_for_peer: bool,
    ) -> CheckpointEvent {
        let failed = CheckpointEvent::OfferFailed { stream };

        // Backup offers don't count towards the limit, because a backup needs all shards at the same time.
        let has_capacity = !is_for_peer || self.offers.values().filter(|offer| offer.is_for_peer).count() < OFFERS_MAX;
        let Some(known) = known.filter(|known| known.is_loaded && has_capacity) else {
            return failed;
        };

        let files = known.confirmed_files();
        let Some(newest) = files.last().filter(|_| files.len() <= MANIFEST_FILES_MAX) else { return failed };
        let directory = known.directory(replica);

        // Only the newest footer is read here. Corruption elsewhere is detected when the chunks are read, or by the
        // receiver.
        let Ok(end) = read_trailer(disk, &directory, &newest.description.name) else { return failed };
        let Footer { header, digest } = end.footer.footer;
        if end.description != newest.description {
            return failed;
        }

        let paths = names(files).iter().map(|name| format!("{directory}/{name}")).collect();
        self.offers.insert(stream, Offer { shard, replica, index: header.index, paths, reading: None, is_for_peer });
        let files = files.iter().map(|file| file.description.clone()).collect();
        let manifest = Manifest { files, index: header.index, term: header.term, digest };
        CheckpointEvent::Offered { stream, manifest, header }
    }

    /// Reads a chunk of a checkpoint file that is being streamed. If the read fails, the returned event has an empty
    /// chunk, which terminates the stream. If the read reveals that the file is corrupt, an error is returned alongside
    /// the event.
    pub(crate) fn read(
        &mut self,
        files: &mut dyn FileDisk,
        stream: u64,
        file: u32,
        offset: u64,
    ) -> (CheckpointEvent, Option<CorruptOfferedFile>) {
        let chunk_bytes_max = self.chunk_bytes_max;
        let offer = self.offers.get_mut(&stream);
        let read = offer.and_then(|offer| offer.read(files, file, offset, chunk_bytes_max));
        let (bytes, corruption) = read.unwrap_or_default();
        (CheckpointEvent::PieceRead { stream, file, offset, bytes }, corruption)
    }

    /// Protects the replica's checkpoint at `index` from compaction, even while it isn't being streamed. Passing `None`
    /// removes that protection.
    pub(crate) fn pin(&mut self, replica: ReplicaId, index: Option<LogIndex>) {
        match index {
            Some(index) => self.pins.insert(replica, index),
            None => self.pins.remove(&replica),
        };
    }

    /// Stops retaining checkpoint files for the transfer `stream`, and deletes the obsolete files that no other
    /// transfer uses.
    pub(crate) fn release(&mut self, files: &mut dyn FileDisk, stream: u64) -> Result<(), DiskError> {
        self.offers.remove(&stream);

        // Other offers may share these files. Any that are still offered are put back into `unneeded`.
        let unneeded = std::mem::take(&mut self.unneeded);
        self.remove_unless_offered(files, unneeded)
    }

    /// Returns the log indexes of the replica's checkpoints that must be protected from compaction: those being
    /// streamed, and the one retained for a follow-up Raft snapshot.
    pub(crate) fn pins(&self, replica: ReplicaId) -> impl Iterator<Item = LogIndex> {
        let offered = self.offers.values().filter(move |offer| offer.replica == replica).map(|offer| offer.index);
        offered.chain(self.pins.get(&replica).copied())
    }

    /// Cancels all outgoing checkpoint transfers of a replica, because its files are about to change.
    pub(crate) fn drop_replica(&mut self, replica: ReplicaId) {
        // A load may fall back to files that were retained only for these offers, so a later release must not remove
        // them. The load removes them itself if it doesn't need them.
        let dropped = self.offers.values().filter(|offer| offer.replica == replica);
        for path in dropped.flat_map(|offer| &offer.paths) {
            self.unneeded.remove(path);
        }

        self.offers.retain(|_, offer| offer.replica != replica);
    }

    /// Removes the given files. For a file that is currently offered, removal is deferred until its offers are
    /// released.
    pub(crate) fn remove_unless_offered(
        &mut self,
        files: &mut dyn FileDisk,
        paths: impl IntoIterator<Item = String>,
    ) -> Result<(), DiskError> {
        for path in paths {
            if self.offers.values().any(|offer| offer.paths.contains(&path)) {
                point!(FileKeptForAnOffer);
                self.unneeded.insert(path);
            } else {
                files.remove(&path)?;
            }
        }
        Ok(())
    }
}

impl Offer {
    /// Reads a chunk of one of the files of the checkpoint being streamed. The chunk comes with an error if the read
    /// revealed corruption. Returns `None` if the checkpoint has no such file.
    fn read(
        &mut self,
        files: &mut dyn FileDisk,
        file: u32,
        offset: u64,
        bytes_max: usize,
    ) -> Option<(Bytes, Option<CorruptOfferedFile>)> {
        let path = self.paths.get(file as usize)?;
        let corruption = |what: &str| {
            let reason = format!("{path} {what}");
            Some(CorruptOfferedFile { shard: self.shard, replica: self.replica, reason })
        };
        let (Ok(Some(size)), Ok(bytes)) = (files.size(path), files.read(path, offset, bytes_max)) else {
            return Some((Bytes::new(), corruption("was offered and can't be read")));
        };

        // Hashing requires the chunks in order from the start of the file. A resent chunk doesn't affect the hash, and
        // a stream that resumes mid-file is checked only by the receiver.
        if offset == 0 {
            self.reading = Some(FileProgress { file, offset: 0, hasher: Box::default() });
        }
        let next = self.reading.take_if(|reading| reading.file == file && reading.offset == offset);
        let Some(mut reading) = next else { return Some((bytes, None)) };

        let hashed = size.saturating_sub(HASH_BYTES).saturating_sub(offset).min(bytes.len() as u64);
        reading.hasher.write(&bytes[..usize::try_from(hashed).unwrap_or(0)]);
        reading.offset += bytes.len() as u64;
        if reading.offset < size {
            self.reading = Some(reading);
            return Some((bytes, None));
        }

        // A file ends with the hash of all its preceding bytes.
        let stated = files.read(path, size.saturating_sub(HASH_BYTES), HASH_BYTES as usize).unwrap_or_default();
        let is_whole = stated[..] == reading.hasher.finish_128().to_le_bytes();
        let corruption = if is_whole { None } else { corruption("was offered and is damaged") };
        Some((bytes, corruption))
    }
}

impl std::fmt::Debug for FileProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reading").field("file", &self.file).field("offset", &self.offset).finish_non_exhaustive()
    }
}

/// Returns the log index of the checkpoint whose newest file is `file`, parsed from the file's name.
pub(crate) fn index_of(file: &FileDescription) -> Option<LogIndex> {
    parse_file_name(&file.name).map(|(_, index)| index)
}
