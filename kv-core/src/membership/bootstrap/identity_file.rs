//! The identity file of a data directory. It is small, and written and synced completely before anything else depends
//! on it.
//!
//! The founding record and the incarnation are in one file, so that a directory can't lose the record and then pass for
//! unfounded with the same incarnation. The file is written under another name and then renamed, so that it is either
//! complete or missing.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    membership::bootstrap::{BootstrapRecord, Placement},
    model::{
        codec::{CodecError, Reader, put_bytes, put_u8, put_u32, put_u64, put_u128, put_varint},
        types::{Incarnation, NodeId},
    },
    storage::disk::{DiskError, FileDisk},
};

/// The newest format of data directories that this version reads and writes. It grows when the stored data changes.
pub const DATA_FORMAT: u32 = 5;
/// The format of the identity of a node that takes part in the founding of its cluster. Those that join later have the
/// next one, so that release 0.1.0, which could not work with them, refuses their directories and changes nothing.
pub(super) const INITIAL_MEMBER_FORMAT: u32 = 1;
/// The format of the identity of a node that joins. Release 0.1.1 reads it, so the node can go back until the level
/// rises.
pub(super) const JOINER_FORMAT: u32 = 2;
/// The format of either identity if its founding record places by zones; a byte before the content says which it is.
/// Release 0.1.1 refuses the directory by this number, where it would take the record for damage.
const FORMAT_BY_ZONES: u32 = 3;
/// The path of the file in a data directory.
pub const IDENTITY_PATH: &str = "identity";
/// First bytes of the file.
const MAGIC: u64 = u64::from_le_bytes(*b"kv-data\0");
/// The path of a file that is not complete yet.
const TEMP_PATH: &str = "identity.new";

/// The identity of a data directory whose node takes part in the founding of its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityFile {
    /// The node.
    pub node: NodeId,
    /// The incarnation of the directory.
    pub incarnation: Incarnation,
    /// The incarnation of the lowest member to which the node is bound: it accepts a founding record only from this
    /// one. `None` until then.
    pub lowest: Option<Incarnation>,
    /// The founding record of the cluster; `None` until it is founded.
    pub record: Option<BootstrapRecord>,
}

impl IdentityFile {
    /// Encodes the file's content.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_u8(&mut out, FORMAT);
        put_varint(&mut out, self.node.0);
        put_u128(&mut out, self.incarnation.0);
        put_u8(&mut out, u8::from(self.lowest.is_some()));
        if let Some(lowest) = self.lowest {
            put_u128(&mut out, lowest.0);
        }
        put_u8(&mut out, u8::from(self.record.is_some()));
        if let Some(record) = &self.record {
            put_bytes(&mut out, &record.encode());
        }
        let hash = xxh3_64(&out);
        put_u64(&mut out, hash);
        out.into()
    }

    /// Reads what [`IdentityFile::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged or of another format.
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
        let lowest = if reader.bool()? { Some(Incarnation(reader.u128()?)) } else { None };
        let record = if reader.bool()? { Some(BootstrapRecord::decode(&reader.bytes()?)?) } else { None };
        reader.finish()?;
        let named = |record: &BootstrapRecord| record.member(node).is_some_and(|own| own.incarnation == incarnation);
        if !record.as_ref().is_none_or(named) {
            return Err(CodecError("a founding record that names this node"));
        }
        Ok(Self { node, incarnation, lowest, record })
    }
}

impl IdentityFile {
    /// Reads the file of this node's data directory; `None` if there is none. Then syncs the file and its name: after a
    /// kill, the system may show data that is not on the disk yet, and everything that the node does from now on
    /// depends on it.
    ///
    /// # Errors
    /// If it can't be used.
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

    /// Writes and syncs the file, replacing the previous one.
    ///
    /// # Errors
    /// If it can't. Then the directory may have either of the two files, and the process must stop.
    pub fn store(&self, disk: &mut impl FileDisk) -> Result<(), DiskError> {
        write(disk, INITIAL_MEMBER_FORMAT, self.record.as_ref(), &self.encode())
    }
}

/// Reads the file: the format of its content, and the content. `None` if there is no file.
pub(super) fn read(disk: &mut impl FileDisk) -> Result<Option<(u32, Bytes)>, IdentityError> {
    let Some(size) = disk.size(IDENTITY_PATH)? else { return Ok(None) };
    let bytes = disk.read(IDENTITY_PATH, 0, usize::try_from(size).unwrap_or(usize::MAX).min(FILE_BYTES_MAX))?;

    let mut reader = Reader::new(bytes.clone());
    if reader.u64() != Ok(MAGIC) {
        return Err(IdentityError::Damaged);
    }

    // The format is checked first, because another format may have another checksum.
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
        _ if format != FORMAT_BY_ZONES => Ok(Some((format, content))),
        Some(format @ (INITIAL_MEMBER_FORMAT | JOINER_FORMAT)) => Ok(Some((format, content.slice(1..)))),
        _ => Err(IdentityError::Damaged),
    }
}

/// Syncs the file that was read, with its name.
pub(super) fn sync_existing(disk: &mut impl FileDisk) -> Result<(), DiskError> {
    disk.sync(IDENTITY_PATH)?;
    disk.sync_directory("")
}

/// Writes and syncs the file with a content of this format, replacing the previous one. `record` is the founding record
/// in the content.
pub(super) fn write(
    disk: &mut impl FileDisk,
    format: u32,
    record: Option<&BootstrapRecord>,
    content: &[u8],
) -> Result<(), DiskError> {
    let mut bytes = Vec::new();
    put_u64(&mut bytes, MAGIC);
    // Release 0.1.1 can't read such a record. A format of its own makes it say so, instead of reporting damage.
    if record.is_some_and(|record| record.placement == Placement::ByZones) {
        put_u32(&mut bytes, FORMAT_BY_ZONES);
        put_bytes(&mut bytes, &[&[format as u8], content].concat());
    } else {
        put_u32(&mut bytes, format);
        put_bytes(&mut bytes, content);
    }
    let hash = xxh3_64(&bytes);
    put_u64(&mut bytes, hash);

    // A crash may have left a longer unfinished file, whose tail would survive the write. The sync comes before the
    // rename, so that the name never points to incomplete content.
    disk.remove(TEMP_PATH)?;
    disk.write(TEMP_PATH, 0, &bytes)?;
    disk.sync(TEMP_PATH)?;
    disk.rename(TEMP_PATH, IDENTITY_PATH)?;
    disk.sync_directory("")
}

/// The reason why an identity file can't be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Its content is damaged.
    #[error("the file `identity` is damaged")]
    Damaged,
    /// It was written by another version.
    #[error("the data format is {format}, and this version knows only formats up to {DATA_FORMAT}")]
    UnknownFormat {
        /// Its format.
        format: u32,
    },
    /// It belongs to another node.
    #[error("it is the data directory of node {owner}")]
    OtherNode {
        /// The node that it belongs to.
        owner: NodeId,
    },
}

const FORMAT: u8 = 1;
const HASH_BYTES: usize = 8;
/// Far more than the map of the largest cluster takes, with the longest addresses and zones.
const FILE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Advice for a node whose data directory is lost.
#[must_use]
pub fn lost_directory_advice(node: NodeId) -> String {
    format!("If it is lost or was refused too, replace the node. {}", replacement_advice(&node))
}

/// Advice for a node whose peers have accepted an older copy of its directory. The copy may have voted since, so they
/// now take the newer directory for an older copy too.
#[must_use]
pub fn accepted_copy_advice(node: NodeId) -> String {
    format!(
        "Its peers have seen it start, and will refuse any other copy too, so replace the node. {}",
        replacement_advice(&node)
    )
}

/// Advice for the replacement of a node. It covers both kinds of command line, since a peer can't know which the node has.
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
    fn it_is_read_back_and_damage_is_refused() {
        let record = record(3, 12, 3);
        let incarnation = record.members[1].incarnation;
        let fresh = IdentityFile { node: NodeId(2), incarnation, lowest: None, record: None };
        let bound = IdentityFile { lowest: Some(Incarnation(5)), ..fresh.clone() };
        let bootstrapped = IdentityFile { record: Some(record), ..bound.clone() };
        for file in [fresh, bound, bootstrapped.clone()] {
            let bytes = file.encode();
            assert_eq!(IdentityFile::decode(&bytes), Ok(file));
            for index in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[index] ^= 0x10;
                assert!(IdentityFile::decode(&damaged.into()).is_err());
                assert!(IdentityFile::decode(&bytes.slice(..index)).is_err());
            }
        }
        let wiped = IdentityFile { incarnation: Incarnation(99), ..bootstrapped };
        assert!(IdentityFile::decode(&wiped.encode()).is_err());
    }
}
