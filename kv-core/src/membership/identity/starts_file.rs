//! The `starts` file, in which a data directory stores its start history and whether it is a copy that must not be
//! used.
//!
//! The file is created once and then overwritten in place, so that a node can start and update its count on a full
//! disk. It consists of two halves with the same content. The second half is only written after the first is synced, so
//! one half is always intact. If the cluster grows beyond the member limit of earlier releases, the file is replaced by
//! a larger one, once.
//!
//! The starts are not stored in the identity file, because earlier releases would reject an identity file with extra
//! content as corrupt.
//!
//! Layout of each half: the magic number `kvstarts`, the format (1 byte), the counters, and an xxh3-64 checksum.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    ClusterIncarnation,
    starts::{EARLIER_STARTS_MAX, Introduction, PEERS_MAX, RELEASED_PEERS_MAX, Start, Starts},
};
use crate::{
    membership::bootstrap::IdentityError,
    model::{
        codec::{CodecError, Reader, put_list, put_map, put_u8, put_u64, put_varint},
        types::NodeId,
    },
    storage::disk::{DiskError, DiskErrorKind, FileDisk},
};

/// The path of the file that stores the node's startup history, relative to the data directory.
pub const STARTS_PATH: &str = "starts";
/// The temporary path at which a new `starts` file is written before it is renamed into place.
const TEMP_PATH: &str = "starts.new";
/// Magic number at the beginning of each of the two redundant copies in the startup history file.
const MAGIC: u64 = u64::from_le_bytes(*b"kvstarts");
const FORMAT: u8 = 1;
/// Size in bytes of each of the two redundant copies in the startup history file, enough for [`RELEASED_PEERS_MAX`]
/// peers.
const HALF_BYTES: usize = 4096;
/// Size in bytes of each of the two redundant copies in the startup history file, once the file was enlarged for a big
/// cluster. Enough for [`PEERS_MAX`] peers.
const LARGE_HALF_BYTES: usize = 32 << 10;

impl Starts {
    /// Records a new startup with the random id `run` in the data directory's startup history. Persists and returns the
    /// history, which may then be sent to peers.
    ///
    /// `is_used` is whether the directory has an identity file. If it doesn't, any stored history belongs to a cluster
    /// that no longer exists, and is ignored.
    ///
    /// If the directory has no history yet and the disk is full, the node starts anyway and stores the history later.
    /// The node may be needed to free up space.
    ///
    /// # Errors
    /// Fails if the history can't be read or stored.
    pub fn start(disk: &mut impl FileDisk, is_used: bool, run: u64) -> Result<Self, IdentityError> {
        let found = if is_used { Self::load(disk)? } else { None };
        let is_first = found.is_none();
        let mut starts = found.unwrap_or_default();
        starts.begin(run);
        match starts.store(disk) {
            Err(error) if error.kind == DiskErrorKind::Full && is_first => Ok(Self::uncounted(run)),
            Err(error) => Err(error.into()),
            Ok(()) => Ok(starts),
        }
    }

    /// Loads the node's startup history from the `starts` file. Returns `None` if the file doesn't exist.
    ///
    /// # Errors
    /// Fails on a disk error, or if both of the file's redundant copies of the history are corrupt.
    pub fn load(disk: &mut impl FileDisk) -> Result<Option<Self>, IdentityError> {
        let Some(half_bytes) = stored_half_bytes(disk)? else { return Ok(None) };
        let first = disk.read(STARTS_PATH, 0, half_bytes)?;
        let second = disk.read(STARTS_PATH, half_bytes as u64, half_bytes)?;
        // `store` writes the first half first, so if both halves are intact, the first is the newer.
        let found = Self::decode(first.clone()).or_else(|_| Self::decode(second.clone()));
        let starts = found.map_err(|_| IdentityError::Damaged)?;

        // The next `store` overwrites the first half and relies on the second as a fallback, so rewrite the second now.
        // A crash may have torn it. Or its last fsync may have failed, in which case reads return data that is not on
        // disk.
        if first == second || Self::decode(second).is_err() {
            disk.write(STARTS_PATH, half_bytes as u64, &first)?;
            disk.sync(STARTS_PATH)?;
        }
        Ok(Some(starts))
    }

    /// Writes and syncs the node's startup history, replacing the previous version.
    ///
    /// # Errors
    /// Returns `Full` only if the file doesn't exist yet or has to grow, and in that case nothing was changed. After
    /// any other error the process must exit.
    pub fn store(&self, disk: &mut impl FileDisk) -> Result<(), DiskError> {
        let stored = stored_half_bytes(disk)?;
        let half = self.encode(if self.peers.len() > RELEASED_PEERS_MAX {
            LARGE_HALF_BYTES
        } else {
            stored.unwrap_or(HALF_BYTES)
        });

        // Overwriting in place needs no free space. Each half is synced before the next is written, so a crash tears at
        // most one of them.
        if stored == Some(half.len()) {
            for offset in [0, half.len() as u64] {
                disk.write(STARTS_PATH, offset, &half)?;
                disk.sync(STARTS_PATH)?;
            }
            return Ok(());
        }

        // The file is new or has to grow. Write it under a temporary name, and rename it once it is complete.
        disk.remove(TEMP_PATH)?;
        disk.write(TEMP_PATH, 0, &[&half[..], &half[..]].concat())?;
        disk.sync(TEMP_PATH)?;
        disk.rename(TEMP_PATH, STARTS_PATH)?;
        disk.sync_directory("")
    }

    fn encode(&self, half_bytes: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(half_bytes);
        put_u64(&mut out, MAGIC);
        put_u8(&mut out, FORMAT);

        put_start(&mut out, self.own.start);
        put_list(&mut out, &self.own.earlier, |out, start| put_start(out, *start));

        put_map(&mut out, &self.peers, |out, peer, start| {
            put_varint(out, peer.0);
            put_start(out, *start);
        });

        // Node ids start at 1, so 0 means none.
        put_varint(&mut out, self.refused_by.map_or(0, |by| by.0));
        // Builds that predate cluster incarnations leave zeros here, which decode as the first incarnation.
        put_varint(&mut out, self.cluster_incarnation.number);
        put_u64(&mut out, self.cluster_incarnation.run);
        put_u8(&mut out, u8::from(self.is_recovering));

        debug_assert!(out.len() <= half_bytes - HASH_BYTES, "the starts fit into a half of the file");
        out.resize(half_bytes - HASH_BYTES, 0);
        let hash = xxh3_64(&out);
        put_u64(&mut out, hash);
        out
    }

    fn decode(half: Bytes) -> Result<Self, CodecError> {
        if ![HALF_BYTES, LARGE_HALF_BYTES].contains(&half.len()) {
            return Err(CodecError("half a file of starts"));
        }
        let content = half.slice(..half.len() - HASH_BYTES);
        if Reader::new(half.slice(half.len() - HASH_BYTES..)).u64()? != xxh3_64(&content) {
            return Err(CodecError("a file of starts whose hash is right"));
        }

        let mut reader = Reader::new(content);
        if reader.u64()? != MAGIC || reader.u8()? != FORMAT {
            return Err(CodecError("a file of starts of format 1"));
        }

        let start = read_start(&mut reader)?;
        let earlier =
            (0..count(&mut reader, EARLIER_STARTS_MAX)?).map(|_| read_start(&mut reader)).collect::<Result<_, _>>()?;

        let peers = count(&mut reader, PEERS_MAX)?;
        let peers: Result<BTreeMap<_, _>, CodecError> =
            (0..peers).map(|_| Ok((NodeId(reader.varint()?), read_start(&mut reader)?))).collect();
        let peers = peers?;

        let refused_by = Some(reader.varint()?).filter(|by| *by > 0).map(NodeId);
        let cluster_incarnation = ClusterIncarnation { number: reader.varint()?, run: reader.u64()? };
        let is_recovering = reader.bool()?;
        Ok(Self { own: Introduction { start, earlier }, peers, refused_by, cluster_incarnation, is_recovering })
    }
}

const HASH_BYTES: usize = 8;

fn stored_half_bytes(disk: &mut impl FileDisk) -> Result<Option<usize>, DiskError> {
    Ok(disk
        .size(STARTS_PATH)?
        .map(|bytes| if bytes >= LARGE_HALF_BYTES as u64 { LARGE_HALF_BYTES } else { HALF_BYTES }))
}

fn put_start(out: &mut Vec<u8>, start: Start) {
    put_varint(out, start.number);
    put_u64(out, start.run);
}

fn read_start(reader: &mut Reader) -> Result<Start, CodecError> {
    Ok(Start { number: reader.varint()?, run: reader.u64()? })
}

fn count(reader: &mut Reader, count_max: usize) -> Result<usize, CodecError> {
    usize::try_from(reader.varint()?).ok().filter(|count| *count <= count_max).ok_or(CodecError("fewer starts"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(runs: u64, peers: u64) -> Starts {
        let mut starts = Starts::default();
        starts.own.start.number = if runs > 3 { u64::MAX / 2 } else { 0 };
        (1..=runs).for_each(|run| starts.begin(u64::MAX - run));
        starts.peers = (1..=peers).map(|id| (NodeId(u64::MAX - id), Start { number: u64::MAX, run: id })).collect();
        if peers > 0 {
            starts.mark_as_copy(NodeId(u64::MAX));
        }
        starts
    }

    #[test]
    fn the_file_round_trips_and_corruption_is_rejected() {
        for starts in [starts(0, 0), starts(3, 2), starts(1_000, RELEASED_PEERS_MAX as u64)] {
            let half = Bytes::from(starts.encode(HALF_BYTES));
            assert_eq!(half.len(), HALF_BYTES);
            assert_eq!(Starts::decode(half.clone()), Ok(starts));
            for index in 0..half.len() {
                let mut corrupted = half.to_vec();
                corrupted[index] ^= 0x10;
                assert!(Starts::decode(corrupted.into()).is_err());
            }
            assert!(Starts::decode(half.slice(1..)).is_err());
        }
    }

    #[test]
    fn the_format_is_stable() {
        let mut starts = starts(0, 0);
        starts.begin(0x0102_0304_0506_0708);
        starts.begin(9);
        starts.peers.insert(NodeId(3), Start { number: 300, run: 5 });
        let golden = [
            &b"kvstarts\x01"[..],
            &[2, 9, 0, 0, 0, 0, 0, 0, 0],
            &[1, 1, 8, 7, 6, 5, 4, 3, 2, 1],
            &[1, 3, 0xac, 2, 5, 0, 0, 0, 0, 0, 0, 0],
        ]
        .concat();
        let half = starts.encode(HALF_BYTES);
        assert_eq!(half[..golden.len()], golden);
        assert!(half[golden.len()..HALF_BYTES - HASH_BYTES].iter().all(|byte| *byte == 0));
        assert_eq!(half[HALF_BYTES - HASH_BYTES..], xxh3_64(&half[..HALF_BYTES - HASH_BYTES]).to_le_bytes());
    }
}
