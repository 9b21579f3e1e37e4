//! The `map` file, in which a node stores the newest shard map that it has seen, so that it can start from that map
//! after a restart.
//!
//! The file is written under a temporary name and then renamed, so it always holds either the complete new map or the
//! previous one. It includes the cluster id, because a reused directory may still contain another cluster's map.
//!
//! Invariant: losing this file loses no data. Without it, a node starts from the bootstrap map, or from the map that
//! admitted it, and fetches a newer one from other nodes.
//!
//! Layout: the magic number `kv-map\0\0`, the format (1 byte), the cluster id (16 bytes), the length-prefixed map, and
//! an xxh3-64 checksum.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    model::{
        codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_u128},
        shard_map::{CheckedMap, ShardMap},
        types::ClusterId,
    },
    storage::disk::{DiskError, FileDisk, replace_file},
};

/// The path of the stored shard map, relative to the data directory.
pub const MAP_PATH: &str = "map";
/// The magic number at the start of the shard map file.
const MAGIC: u64 = u64::from_le_bytes(*b"kv-map\0\0");
const FORMAT: u8 = 1;
const HASH_BYTES: usize = 8;
/// Maximum size of the shard map file, far more than the largest cluster needs. A larger file is treated as corrupt.
const FILE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Reads the stored shard map. Returns `None` if the file is missing, corrupt or belongs to a cluster other than
/// `cluster`.
///
/// # Errors
/// Fails on a disk error.
pub fn load_map(disk: &mut impl FileDisk, cluster: ClusterId) -> Result<Option<ShardMap>, DiskError> {
    let Some(size) = disk.size(MAP_PATH)? else { return Ok(None) };
    let bytes = disk.read(MAP_PATH, 0, usize::try_from(size).unwrap_or(usize::MAX).min(FILE_BYTES_MAX))?;
    Ok(decode(&bytes, cluster).ok())
}

/// Writes and fsyncs the cluster's newest shard map, atomically replacing the previous one.
///
/// # Errors
/// Returns `Full` if the disk is out of space, in which case the previous map is kept. After any other error, the
/// process must exit.
pub fn store_map(disk: &mut impl FileDisk, cluster: ClusterId, map: &ShardMap) -> Result<(), DiskError> {
    replace_file(disk, MAP_PATH, &encode(cluster, map))
}

fn encode(cluster: ClusterId, map: &ShardMap) -> Vec<u8> {
    let mut out = Vec::new();
    put_u64(&mut out, MAGIC);
    put_u8(&mut out, FORMAT);
    put_u128(&mut out, cluster.0);
    put_bytes(&mut out, &map.encode());
    let hash = xxh3_64(&out);
    put_u64(&mut out, hash);
    out
}

fn decode(bytes: &Bytes, cluster: ClusterId) -> Result<ShardMap, CodecError> {
    let Some(length) = bytes.len().checked_sub(HASH_BYTES) else { return Err(CodecError("a stored map")) };
    if Reader::new(bytes.slice(length..)).u64()? != xxh3_64(&bytes[..length]) {
        return Err(CodecError("a stored map whose hash is right"));
    }

    let mut reader = Reader::new(bytes.slice(..length));
    if reader.u64()? != MAGIC || reader.u8()? != FORMAT || reader.u128()? != cluster.0 {
        return Err(CodecError("a stored map of format 1 and of this cluster"));
    }
    let map = ShardMap::decode(reader.bytes()?)?;
    reader.finish()?;
    CheckedMap::new(map.clone()).map_err(|error| CodecError(error.0))?;
    Ok(map)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{membership::bootstrap::tests::record, model::types::MapVersion};

    #[test]
    fn the_map_round_trips_and_a_corrupt_or_foreign_file_is_ignored() {
        let record = record(3, 12, 3);
        let cluster = record.cluster_id();
        let map = ShardMap { version: MapVersion(300), ..record.layout() };
        let bytes = Bytes::from(encode(cluster, &map));
        assert_eq!(decode(&bytes, cluster), Ok(map));
        assert!(decode(&bytes, ClusterId(1)).is_err());
        for index in 0..bytes.len() {
            let mut corrupted = bytes.to_vec();
            corrupted[index] ^= 0x10;
            assert!(decode(&corrupted.into(), cluster).is_err());
            assert!(decode(&bytes.slice(..index), cluster).is_err());
        }
    }

    #[test]
    fn the_format_is_stable() {
        let record = record(1, 1, 1);
        let map = record.layout();
        let bytes = encode(ClusterId(0x0102), &map);
        assert_eq!(bytes[..9], *b"kv-map\0\0\x01");
        assert_eq!(bytes[9..25], [&[2, 1][..], &[0; 14]].concat());
        assert_eq!(usize::from(bytes[25]), map.encode().len());
        assert_eq!(bytes[26..bytes.len() - HASH_BYTES], map.encode());
        assert_eq!(bytes[bytes.len() - HASH_BYTES..], xxh3_64(&bytes[..bytes.len() - HASH_BYTES]).to_le_bytes());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(bytes: Vec<u8>) {
            let mut bytes = [&MAGIC.to_le_bytes()[..], &[FORMAT], &[0; 16], &bytes].concat();
            let hash = xxh3_64(&bytes);
            put_u64(&mut bytes, hash);
            let _ = decode(&bytes.into(), ClusterId(0));
        }
    }
}
