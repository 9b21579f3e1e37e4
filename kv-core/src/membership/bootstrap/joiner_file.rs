//! The identity of a node that joins a cluster after the cluster was bootstrapped.
//!
//! It is stored in the same file as an initial member's identity, in a separate format, and is written twice. The first
//! version holds only the data directory's incarnation, and is fsynced before the node asks to join: the cluster
//! assigns the same id to the same incarnation, however often the request is retried. The second version adds the
//! node's id, the bootstrap record, and the shard map that admitted the node. These are written together, so that a
//! node either has everything it needs to start as a member, or asks to join again.

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::{
    BootstrapRecord, IdentityError, IdentityFile,
    identity_file::{self, INITIAL_MEMBER_FORMAT, JOINER_FORMAT},
};
use crate::{
    model::{
        codec::{CodecError, Reader, put_bytes, put_option, put_u8, put_u64, put_u128, put_varint},
        shard_map::{CheckedMap, ShardMap},
        types::{Incarnation, NodeId},
    },
    storage::disk::{DiskError, FileDisk},
};

/// The identity file of a node that is joining an existing cluster, or has joined one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinerFile {
    /// The data directory's incarnation: a random id that distinguishes it from every other data directory.
    pub incarnation: Incarnation,
    /// The cluster's response to the join request, or `None` until the node is admitted.
    pub admittance: Option<Admittance>,
}

/// A cluster's response to a successful join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admittance {
    /// The id that the cluster assigned to the joining node.
    pub node: NodeId,
    /// The cluster's bootstrap record.
    pub record: BootstrapRecord,
    /// A shard map that includes the joining node.
    pub map: ShardMap,
}

impl Admittance {
    /// Returns whether the shard map is valid and lists the admitted node with the given incarnation.
    #[must_use]
    pub fn is_for(&self, incarnation: Incarnation) -> bool {
        let is_in_map = |map: CheckedMap| map.node(self.node).is_some_and(|node| node.incarnation == incarnation);
        CheckedMap::new(self.map.clone()).is_ok_and(is_in_map)
    }
}

impl JoinerFile {
    /// Creates the identity of a fresh data directory, deriving its incarnation from the random bits in `entropy`.
    #[must_use]
    pub fn first(entropy: u128) -> Self {
        Self { incarnation: Incarnation(xxh3_128(&entropy.to_le_bytes())), admittance: None }
    }

    /// Encodes the identity file's content, followed by a checksum.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_u8(&mut out, FORMAT);
        put_u128(&mut out, self.incarnation.0);
        put_option(&mut out, self.admittance.as_ref(), |out, Admittance { node, record, map }| {
            put_varint(out, node.0);
            put_bytes(out, &record.encode());
            put_bytes(out, &map.encode());
        });
        let hash = xxh3_64(&out);
        put_u64(&mut out, hash);
        out.into()
    }

    /// Decodes the output of [`JoinerFile::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt or in an unknown format.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let Some(length) = bytes.len().checked_sub(HASH_BYTES) else { return Err(CodecError("a joiner's identity")) };
        if Reader::new(bytes.slice(length..)).u64()? != xxh3_64(&bytes[..length]) {
            return Err(CodecError("a joiner's identity whose hash is right"));
        }

        let mut reader = Reader::new(bytes.slice(..length));
        if reader.u8()? != FORMAT {
            return Err(CodecError("a joiner's identity of format 1"));
        }

        let incarnation = Incarnation(reader.u128()?);
        let admittance = reader.option(|reader| {
            let node = NodeId(reader.varint()?);
            let record = BootstrapRecord::decode(&reader.bytes()?)?;
            Ok(Admittance { node, record, map: ShardMap::decode(reader.bytes()?)? })
        })?;
        reader.finish()?;

        if !admittance.as_ref().is_none_or(|admittance| admittance.is_for(incarnation)) {
            return Err(CodecError("a map that has this node"));
        }
        Ok(Self { incarnation, admittance })
    }

    /// Writes and fsyncs the identity file, atomically replacing the previous one.
    ///
    /// # Errors
    /// Fails on a disk error. The directory may then contain either the old or the new file, and the process must exit.
    pub fn store(&self, disk: &mut impl FileDisk) -> Result<(), DiskError> {
        let record = self.admittance.as_ref().map(|join_grant| &join_grant.record);
        identity_file::write(disk, JOINER_FORMAT, record, &self.encode())
    }
}

/// The identity stored in a data directory, for either an initial member or a node that joined later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredIdentity {
    /// The node is taking part, or took part, in bootstrapping its cluster.
    InitialMember(IdentityFile),
    /// The node is joining an existing cluster, or has joined one.
    Joiner(JoinerFile),
}

impl StoredIdentity {
    /// Reads a data directory's identity, regardless of which node it belongs to, or returns `None` if there is none.
    /// Also fsyncs the file, for the same reason as [`IdentityFile::load`].
    ///
    /// # Errors
    /// Fails on a disk error, or if the file is corrupt or has an unsupported format.
    pub fn load(disk: &mut impl FileDisk) -> Result<Option<Self>, IdentityError> {
        let Some((format, content)) = identity_file::read(disk)? else { return Ok(None) };
        let identity = match format {
            INITIAL_MEMBER_FORMAT => IdentityFile::decode(&content).map(Self::InitialMember),
            _ => JoinerFile::decode(&content).map(Self::Joiner),
        };
        let identity = identity.map_err(|_| IdentityError::Damaged)?;
        identity_file::sync_existing(disk)?;
        Ok(Some(identity))
    }

    /// Returns the node's id, or `None` if the node is still joining and has not been assigned one.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::InitialMember(file) => Some(file.node),
            Self::Joiner(file) => file.admittance.as_ref().map(|join_grant| join_grant.node),
        }
    }
}

const FORMAT: u8 = 1;
const HASH_BYTES: usize = 8;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership::bootstrap::record::tests::record;

    #[test]
    fn the_file_round_trips_and_corruption_is_rejected() {
        let record = record(3, 12, 3);
        let mut map = record.layout();
        let asking = JoinerFile::first(7);
        let joined = NodeId(4);
        map.nodes.push(crate::model::shard_map::NodeDescription {
            node: joined,
            incarnation: asking.incarnation,
            ..map.nodes[0].clone()
        });
        let join_grant = Admittance { node: joined, record, map };
        let admitted = JoinerFile { admittance: Some(join_grant.clone()), ..asking.clone() };

        for file in [asking.clone(), admitted] {
            let bytes = file.encode();
            assert_eq!(JoinerFile::decode(&bytes), Ok(file));
            for index in 0..bytes.len() {
                let mut corrupted = bytes.to_vec();
                corrupted[index] ^= 0x10;
                assert!(JoinerFile::decode(&corrupted.into()).is_err());
                assert!(JoinerFile::decode(&bytes.slice(..index)).is_err());
            }
        }

        let other = JoinerFile { admittance: Some(join_grant), ..JoinerFile::first(8) };
        assert!(JoinerFile::decode(&other.encode()).is_err(), "the map names another data directory");
        assert_ne!(other.incarnation, asking.incarnation);
    }

    #[test]
    fn the_format_is_stable() {
        let file = JoinerFile { incarnation: Incarnation(0x0102), admittance: None };
        let bytes = file.encode();
        assert_eq!(bytes[..18], [&[1, 2, 1][..], &[0; 15]].concat());
        assert_eq!(bytes[18..], xxh3_64(&bytes[..18]).to_le_bytes());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(bytes: Vec<u8>, format: bool) {
            let mut bytes = bytes;
            if format {
                bytes.insert(0, FORMAT);
            }
            let hash = xxh3_64(&bytes);
            put_u64(&mut bytes, hash);
            let _ = JoinerFile::decode(&bytes.into());
        }
    }
}
