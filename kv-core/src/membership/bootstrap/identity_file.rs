//! The identity file of a data directory. It is small, and is fully written and fsynced before anything depends on it.
//!
//! The bootstrap record and the incarnation share one file, so that a directory can't lose the record and then appear
//! unbootstrapped with the same incarnation. The file is written under a temporary name and then renamed, so it is
//! either complete or absent.
//!
//! Layout: the magic number `kv-data\0`, the format (4 bytes), the length-prefixed content, and an xxh3-64 checksum.
//! The format describes only this file, and doesn't change when the cluster's feature level rises.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    membership::bootstrap::{BootstrapRecord, Placement},
    model::{
        codec::{CodecError, Reader, put_bytes, put_option, put_u8, put_u32, put_u64, put_u128, put_varint},
        level::Level,
        types::{Incarnation, NodeId},
    },
    storage::disk::{DiskError, FileDisk},
};

/// The newest data directory format that this version can read and write. It is incremented when the on-disk data
/// changes.
pub const DATA_FORMAT: u32 = 7;
/// The identity file's format number for a node that takes part in bootstrapping its cluster. Nodes that join later use
/// [`JOINER_FORMAT`]. Release 0.1.0 doesn't support joining, and thus rejects their data directories without modifying
/// them.
pub(super) const INITIAL_MEMBER_FORMAT: u32 = 1;
/// The identity file's format number for a node that joins an existing cluster. Release 0.1.1 can read this format, so
/// the node can be downgraded until the cluster's feature level is raised.
pub(super) const JOINER_FORMAT: u32 = 2;
/// The identity file's format number in a cluster that was bootstrapped with zone-aware placement. An extra byte before
/// the content says whether the node is an initial member or joined later. The separate number makes release 0.1.1
/// report an unsupported format, rather than a corrupt bootstrap record.
const FORMAT_BY_ZONES: u32 = 3;
/// The lowest format number of an identity file whose bootstrap record has a level. The layout is that of
/// [`FORMAT_BY_ZONES`]. A higher level is used as the format number, so that older builds report an unsupported format.
const FORMAT_WITH_LEVEL: u32 = 7;
/// The path of the identity file, relative to the data directory.
pub const IDENTITY_PATH: &str = "identity";
/// The magic number at the start of the identity file.
const MAGIC: u64 = u64::from_le_bytes(*b"kv-data\0");
/// The temporary path under which the identity file is written before it is renamed.
const TEMP_PATH: &str = "identity.new";

/// The identity file of an initial member, that is, a node that takes part in bootstrapping its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFile {
    /// The id of the node that owns the data directory.
    pub node: NodeId,
    /// The data directory's incarnation: a random id that distinguishes it from the node's earlier directories.
    pub incarnation: Incarnation,
    /// The incarnation (data directory id) of the lowest-id member, which coordinates the bootstrap. This node has
    /// promised to accept a bootstrap record only from that incarnation. `None` if it hasn't made that promise yet.
    pub lowest: Option<Incarnation>,
    /// The cluster's bootstrap record, or `None` until the cluster is bootstrapped.
    pub record: Option<BootstrapRecord>,
}

impl IdentityFile {
    /// Encodes the identity file's content, followed by a checksum.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_u8(&mut out, FORMAT);
        put_varint(&mut out, self.node.0);
        put_u128(&mut out, self.incarnation.0);
        put_option(&mut out, self.lowest, |out, lowest| put_u128(out, lowest.0));
        put_option(&mut out, self.record.as_ref(), |out, record| put_bytes(out, &record.encode()));
        let hash = xxh3_64(&out);
        put_u64(&mut out, hash);
        out.into()
    }

    /// Decodes the output of [`IdentityFile::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt or in an unknown format.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let Some(length) = bytes.len().checked_sub(HASH_BYTES) else { return Err(CodecError("an identity file")) };
        if Reader::new(bytes.slice(length..)).u64()? != xxh3_64(&bytes[..length]) {
            return Err(CodecError("an identity file whose hash is right"));
        }
        let mut reader = Reader::new(bytes.slice(..length));
        if reader.u8()? != FORMAT {
            return Err(CodecError("an identity file of format 1"));
        }

        let node = NodeId(reader.varint()?);
        let incarnation = Incarnation(reader.u128()?);
        let lowest = reader.option(Reader::u128)?.map(Incarnation);
        let record = reader.option(|reader| BootstrapRecord::decode(&reader.bytes()?))?;
        reader.finish()?;
        let named = |record: &BootstrapRecord| record.member(node).is_some_and(|own| own.incarnation == incarnation);
        if !record.as_ref().is_none_or(named) {
            return Err(CodecError("a bootstrap record that names this node"));
        }
        Ok(Self { node, incarnation, lowest, record })
    }
}

impl IdentityFile {
    /// Reads the identity file from `node`'s data directory, or returns `None` if there is none.
    ///
    /// Also fsyncs the file and its directory. If the previous process was killed, the contents may exist only in the
    /// OS page cache, and everything the node does from now on depends on them.
    ///
    /// # Errors
    /// Fails on a disk error, or if the file is corrupt, has an unsupported format or belongs to another node.
    pub fn load(disk: &mut impl FileDisk, node: NodeId) -> Result<Option<Self>, IdentityError> {
        let Some((format, content)) = read(disk)? else { return Ok(None) };
        if format != INITIAL_MEMBER_FORMAT {
            return Err(IdentityError::UnknownFormat { format });
        }
        let file = Self::decode(&content).map_err(|_| IdentityError::Damaged)?;
        if file.node != node {
            return Err(IdentityError::OtherNode { owner: file.node });
        }
        sync_existing(disk)?;
        Ok(Some(file))
    }

    /// Writes and fsyncs the identity file, atomically replacing the previous one.
    ///
    /// # Errors
    /// Fails on a disk error. The directory may then contain either the old or the new file, and the process must exit.
    pub fn store(&self, disk: &mut impl FileDisk) -> Result<(), DiskError> {
        write(disk, INITIAL_MEMBER_FORMAT, self.record.as_ref(), &self.encode())
    }
}

/// Reads the identity file, and returns the format of its content along with the content. Returns `None` if the file
/// doesn't exist.
pub(super) fn read(disk: &mut impl FileDisk) -> Result<Option<(u32, Bytes)>, IdentityError> {
    let Some(size) = disk.size(IDENTITY_PATH)? else { return Ok(None) };
    let bytes = disk.read(IDENTITY_PATH, 0, usize::try_from(size).unwrap_or(usize::MAX).min(FILE_BYTES_MAX))?;

    let mut reader = Reader::new(bytes.clone());
    if reader.u64() != Ok(MAGIC) {
        return Err(IdentityError::Damaged);
    }

    // Check the format first, because another format may use a different checksum.
    let format = reader.u32().map_err(|_| IdentityError::Damaged)?;
    if !(INITIAL_MEMBER_FORMAT..=DATA_FORMAT).contains(&format) {
        return Err(IdentityError::UnknownFormat { format });
    }

    let content = reader.bytes().map_err(|_| IdentityError::Damaged)?;
    let stored = reader.u64().map_err(|_| IdentityError::Damaged)?;
    if stored != xxh3_64(&bytes[..bytes.len() - HASH_BYTES]) || reader.finish().is_err() {
        return Err(IdentityError::Damaged);
    }

    match content.first().copied().map(u32::from) {
        _ if format != FORMAT_BY_ZONES && format < FORMAT_WITH_LEVEL => Ok(Some((format, content))),
        Some(format @ (INITIAL_MEMBER_FORMAT | JOINER_FORMAT)) => Ok(Some((format, content.slice(1..)))),
        _ => Err(IdentityError::Damaged),
    }
}

/// Fsyncs the existing identity file and its directory entry.
pub(super) fn sync_existing(disk: &mut impl FileDisk) -> Result<(), DiskError> {
    disk.sync(IDENTITY_PATH)?;
    disk.sync_directory("")
}

/// Writes and fsyncs the identity file with `content` in the given format, atomically replacing the previous file.
/// `record` must be the bootstrap record contained in `content`, if any.
pub(super) fn write(
    disk: &mut impl FileDisk,
    format: u32,
    record: Option<&BootstrapRecord>,
    content: &[u8],
) -> Result<(), DiskError> {
    let mut bytes = Vec::new();
    put_u64(&mut bytes, MAGIC);
    // A build that can't decode the record must report an unknown format instead of corruption.
    let outer_format = match record {
        Some(record) if record.level > Level::FIRST => Some(record.level.0.max(FORMAT_WITH_LEVEL)),
        Some(record) if record.placement == Placement::ByZones => Some(FORMAT_BY_ZONES),
        _ => None,
    };
    if let Some(outer_format) = outer_format {
        put_u32(&mut bytes, outer_format);
        put_bytes(&mut bytes, &[&[format as u8], content].concat());
    } else {
        put_u32(&mut bytes, format);
        put_bytes(&mut bytes, content);
    }
    let hash = xxh3_64(&bytes);
    put_u64(&mut bytes, hash);

    // Remove the temporary file first: a crash may have left a longer one, whose tail would survive the write. Fsync
    // before the rename, so that the final name never refers to incomplete content.
    disk.remove(TEMP_PATH)?;
    disk.write(TEMP_PATH, 0, &bytes)?;
    disk.sync(TEMP_PATH)?;
    disk.rename(TEMP_PATH, IDENTITY_PATH)?;
    disk.sync_directory("")
}

/// The reason why an identity file can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// A disk operation on the identity file failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The identity file is corrupt.
    #[error("the file `identity` is damaged")]
    Damaged,
    /// The identity file was written in a format that this version doesn't support.
    #[error("the data format is {format}, but this version supports only formats up to {DATA_FORMAT}")]
    UnknownFormat {
        /// The format number found in the file.
        format: u32,
    },
    /// The data directory belongs to a different node.
    #[error("it is the data directory of node {owner}")]
    OtherNode {
        /// The node that owns the data directory.
        owner: NodeId,
    },
}

const FORMAT: u8 = 1;
const HASH_BYTES: usize = 8;
/// Maximum number of bytes read from the identity file. This is far more than the shard map of the largest cluster
/// needs, even with the longest addresses and zones.
const FILE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Returns operator advice for a node that lost its data directory.
#[must_use]
pub fn lost_directory_advice(node: NodeId) -> String {
    format!("If it is lost or was refused too, replace the node. {}", replacement_advice(&node))
}

/// Returns the advice for an operator whose node was started on a stale copy of its data directory, and was accepted by
/// its peers. Switching back to the original directory is no longer possible: the node may have voted since, so the
/// peers would reject the original as outdated.
#[must_use]
pub fn accepted_copy_advice(node: NodeId) -> String {
    format!(
        "Its peers have seen it start, and will refuse any other copy too, so replace the node. {}",
        replacement_advice(&node)
    )
}

/// Returns the advice shown to an operator on how to replace a node. It covers nodes started both with and without
/// `--peers`, because the peer that gives the advice can't know how the node was started.
#[must_use]
pub fn replacement_advice(node: &dyn std::fmt::Display) -> String {
    format!(
        "That needs a majority of other nodes, which serve meanwhile. With --peers, start it as before on an empty data \
         directory. Otherwise run `kv node remove {node} --yes`, and start it on an empty directory with `--join \
         HOST:PORT --peer HOST:PORT --data DIR` in place of --node and --cluster"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::bootstrap::record::tests::record;

    #[test]
    fn the_file_round_trips_and_corruption_is_rejected() {
        let record = record(3, 12, 3);
        let incarnation = record.members[1].incarnation;
        let fresh = IdentityFile { node: NodeId(2), incarnation, lowest: None, record: None };
        let bound = IdentityFile { lowest: Some(Incarnation(5)), ..fresh.clone() };
        let bootstrapped = IdentityFile { record: Some(record), ..bound.clone() };
        for file in [fresh, bound, bootstrapped.clone()] {
            let bytes = file.encode();
            assert_eq!(IdentityFile::decode(&bytes), Ok(file));
            for index in 0..bytes.len() {
                let mut corrupted = bytes.to_vec();
                corrupted[index] ^= 0x10;
                assert!(IdentityFile::decode(&corrupted.into()).is_err());
                assert!(IdentityFile::decode(&bytes.slice(..index)).is_err());
            }
        }
        let wiped = IdentityFile { incarnation: Incarnation(99), ..bootstrapped };
        assert!(IdentityFile::decode(&wiped.encode()).is_err());
    }
}
