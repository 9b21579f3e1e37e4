//! Offers: checkpoints that are being read for peers. Their files are kept until the stream is done, even if they are
//! merged meanwhile.
//!
//! Files are hashed while they are read. If a file has been damaged since it was loaded, its receiver would refuse it.
//! The sender must find the damage itself, or it would send the file again and again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        chain::{names, replica_files::ReplicaFiles},
        format::{file_reader::read_end, file_writer::parse_file_name},
        job::{CheckpointEvent, FileDescription, MANIFEST_FILES_MAX, Manifest},
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    state::record::Footer,
    storage::disk::{DiskError, FileDisk},
};

/// Most bytes of a file in one chunk for a peer.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// Most offers for peers at a time; one more fails.
pub const OFFERS_MAX: usize = 16;

/// The files of one stream, by their number in the manifest.
#[derive(Debug)]
struct Offer {
    shard: ShardId,
    replica: ReplicaId,
    index: LogIndex,
    paths: Vec<String>,
    reading: Option<FileProgress>,
    /// Otherwise it is for a backup.
    is_for_peer: bool,
}

/// A file that is being read from its start, piece by piece.
struct FileProgress {
    file: u32,
    offset: u64,
    hasher: Box<XxHash3_128>,
}

/// An offered file that has been damaged since it was loaded.
#[derive(Debug)]
pub(crate) struct CorruptOfferedFile {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    pub(crate) reason: String,
}

/// The hash at the end of a file, which covers all bytes before it.
const HASH_BYTES: u64 = 16;

/// All offers.
#[derive(Debug)]
pub(crate) struct Offers {
    /// Most bytes of one piece.
    pub(crate) chunk_bytes_max: usize,
    offers: BTreeMap<u64, Offer>,
    /// Files that only offers still need.
    unneeded: BTreeSet<String>,
    /// The checkpoints on which further snapshots may build, between their streams.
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
    /// Offers a replica's newest confirmed checkpoint. An unconfirmed one never leaves the node, because a wrong state
    /// that spreads could outvote the right one.
    pub(crate) fn offer(
        &mut self,
        disk: &mut dyn FileDisk,
        stream: u64,
        (shard, replica): (ShardId, ReplicaId),
        known: Option<&ReplicaFiles>,
        is_for_peer: bool,
    ) -> CheckpointEvent {
        let failed = CheckpointEvent::OfferFailed { stream };

        // Offers for a backup don't count, because a backup needs all shards at once.
        let has_capacity = !is_for_peer || self.offers.values().filter(|offer| offer.is_for_peer).count() < OFFERS_MAX;
        let Some(known) = known.filter(|known| known.is_loaded && has_capacity) else {
            return failed;
        };

        let files = known.confirmed_files();
        let Some(newest) = files.last().filter(|_| files.len() <= MANIFEST_FILES_MAX) else { return failed };
        let directory = known.directory(replica);

        // Only the newest footer is read here. Damage elsewhere shows when the pieces are read, or at the receiver.
        let Ok(end) = read_end(disk, &directory, &newest.description.name) else { return failed };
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

    /// Reads a piece of an offered file. If it can't be read, the piece is empty, and the stream ends. Also returns the
    /// damage of the file, if this piece shows it.
    pub(crate) fn read(
        &mut self,
        files: &mut dyn FileDisk,
        stream: u64,
        file: u32,
        offset: u64,
    ) -> (CheckpointEvent, Option<CorruptOfferedFile>) {
        let chunk_bytes_max = self.chunk_bytes_max;
        let offer = self.offers.get_mut(&stream);
        let read = offer.and_then(|offer| offer.read(files, (file, offset), chunk_bytes_max));
        let (bytes, corruption) = read.unwrap_or_default();
        (CheckpointEvent::PieceRead { stream, file, offset, bytes }, corruption)
    }

    /// Sets or ends the pin of a replica that outlives its offers.
    pub(crate) fn pin(&mut self, replica: ReplicaId, index: Option<LogIndex>) {
        match index {
            Some(index) => self.pins.insert(replica, index),
            None => self.pins.remove(&replica),
        };
    }

    /// Ends an offer, and removes the files that only this offer still needed.
    pub(crate) fn release(&mut self, files: &mut dyn FileDisk, stream: u64) -> Result<(), DiskError> {
        self.offers.remove(&stream);

        // Other offers may share these files. Those that are still offered go back into the set.
        let unneeded = std::mem::take(&mut self.unneeded);
        self.remove_unless_offered(files, unneeded)
    }

    /// The checkpoints of a replica on which receivers build.
    pub(crate) fn pins(&self, replica: ReplicaId) -> impl Iterator<Item = LogIndex> {
        let offered = self.offers.values().filter(move |offer| offer.replica == replica).map(|offer| offer.index);
        offered.chain(self.pins.get(&replica).copied())
    }

    /// Ends all offers of a replica, because its files are about to change.
    pub(crate) fn drop_replica(&mut self, replica: ReplicaId) {
        // A load may fall back to the files that only these offers have kept, so no later release may remove them. The
        // load removes them itself if it doesn't need them.
        let dropped = self.offers.values().filter(|offer| offer.replica == replica);
        for path in dropped.flat_map(|offer| &offer.paths) {
            self.unneeded.remove(path);
        }

        self.offers.retain(|_, offer| offer.replica != replica);
    }

    /// Removes files. Those that are part of an offer are removed when the offer ends.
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
    /// A piece of a file, and the damage of the file, if this piece shows it; `None` if there is no such file.
    fn read(
        &mut self,
        files: &mut dyn FileDisk,
        (file, offset): (u32, u64),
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

        // The hash needs the pieces in order from the file's start. A piece that is sent again leaves it as it is, and
        // a stream that resumes in the middle of a file is checked only by its receiver.
        if offset == 0 {
            self.reading = Some(FileProgress { file, offset: 0, hasher: Box::default() });
        }
        let next = self.reading.take_if(|reading| reading.file == file && reading.offset == offset);
        let Some(mut reading) = next else { return Some((bytes, None)) };

        let hashed = size.saturating_sub(HASH_BYTES).saturating_sub(offset).min(bytes.len() as u64);
        reading.hasher.write(&bytes[..usize::try_from(hashed).map_or(0, |hashed| hashed)]);
        reading.offset += bytes.len() as u64;
        if reading.offset < size {
            self.reading = Some(reading);
            return Some((bytes, None));
        }

        // A file ends with the hash of all its other bytes.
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

/// The index of the checkpoint that an offered file leads to.
pub(crate) fn index_of(file: &FileDescription) -> Option<LogIndex> {
    parse_file_name(&file.name).map(|(_, index)| index)
}
