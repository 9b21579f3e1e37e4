//! The shard map: the nodes of the cluster, and the replicas of each arc. Every node and client has a copy.
//!
//! Invariant: a [`ShardMap`] decides nothing. It is a hint that says where to ask. The shard's own replicated state
//! decides which keys it holds: the shard checks arc and epoch when it applies a write and when it answers a read.

use bytes::Bytes;

use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_u128, put_varint},
    types::{Epoch, Incarnation, MapVersion, NodeId, Position, ReplicaId, ShardId},
};

mod changes;
mod checked;
mod directory;
pub mod members;
mod split;

pub use changes::MapChanges;
pub use checked::{CheckedMap, MapError};
pub use members::{Members, Plan, Standing};
pub use split::Split;

/// Longest address or zone name, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// A range of the ring: all positions from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Arc {
    /// The lowest position.
    pub first: Position,
    /// The highest position.
    pub last: Position,
}

impl Arc {
    /// All positions.
    pub const RING: Self = Self { first: Position(0), last: Position(u64::MAX) };

    /// The beginning of this arc, as far as it lies in another; `None` if the other lacks its first position.
    #[must_use]
    pub fn beginning_in(self, other: Self) -> Option<Self> {
        other.contains(self.first).then(|| Self { last: self.last.min(other.last), ..self })
    }

    /// Whether another arc is the beginning of this one, or all of it.
    #[must_use]
    pub fn begins_with(self, other: Self) -> bool {
        other.first == self.first && self.contains(other.last)
    }

    /// The positions of this arc behind another; `None` if there are none.
    #[must_use]
    pub fn behind(self, other: Self) -> Option<Self> {
        (other.last < self.last).then(|| Self { first: self.first.max(other.last.next()), ..self })
    }

    /// Whether the arc contains this position.
    #[must_use]
    pub const fn contains(&self, position: Position) -> bool {
        self.first.0 <= position.0 && position.0 <= self.last.0
    }
}

/// The description of a node, as recorded in the meta shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDescription {
    /// The node.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// Its address for peers: `host:port`, where the host is a name or an IP address.
    pub peer_address: String,
    /// Its address for clients. Empty until the node has announced it.
    pub client_address: String,
    /// Its failure domain. An empty zone means that the node is a failure domain of its own.
    pub zone: String,
    /// Its share of the load relative to the other nodes; at least 1.
    pub weight: u32,
}

impl NodeDescription {
    /// Number of bytes of its addresses and zone.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        self.peer_address.len() + self.client_address.len() + self.zone.len()
    }

    /// Appends its encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        put_u128(out, self.incarnation.0);
        put_bytes(out, self.peer_address.as_bytes());
        put_bytes(out, self.client_address.as_bytes());
        put_bytes(out, self.zone.as_bytes());
        put_varint(out, u64::from(self.weight));
    }

    /// Reads what [`NodeDescription::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged, or a text is longer than [`ADDRESS_BYTES_MAX`].
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let node = NodeId(reader.varint()?);
        let incarnation = Incarnation(reader.u128()?);
        let mut text = || {
            let bytes = reader.bytes()?;
            if bytes.len() > ADDRESS_BYTES_MAX {
                return Err(CodecError("a text of at most 300 bytes"));
            }
            String::from_utf8(bytes.to_vec()).map_err(|_| CodecError("text in UTF-8"))
        };
        let (peer_address, client_address, zone) = (text()?, text()?, text()?);
        let weight = u32::try_from(reader.varint()?).map_err(|_| CodecError("a weight"))?;
        Ok(Self { node, incarnation, peer_address, client_address, zone, weight })
    }
}

/// A replica of a shard, and the node that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaPlace {
    /// The replica.
    pub replica: ReplicaId,
    /// Its node.
    pub node: NodeId,
}

/// One shard in the map: its arc and its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRow {
    /// The shard.
    pub shard: ShardId,
    /// Its arc; `None` for the meta shard.
    pub arc: Option<Arc>,
    /// The version of this row: grows with every change of the arc or the replicas.
    pub epoch: Epoch,
    /// Its replicas. The first is the preferred leader.
    pub replicas: Vec<ReplicaPlace>,
}

impl ShardRow {
    /// The node that should lead the shard.
    #[must_use]
    pub fn preferred_leader(&self) -> Option<NodeId> {
        self.replicas.first().map(|place| place.node)
    }

    /// The name of [`Self::preferred_leader`] in release 0.1.0, for programs that were written for it.
    #[must_use]
    pub fn owner(&self) -> Option<NodeId> {
        self.preferred_leader()
    }

    /// The nodes of its replicas, the preferred leader first.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|place| place.node).collect()
    }

    /// The replica on this node, if there is one.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().find(|place| place.node == node).map(|place| place.replica)
    }
}

impl ShardRow {
    /// Appends its encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0);
        put_u8(out, u8::from(self.arc.is_some()));
        if let Some(arc) = self.arc {
            put_u64(out, arc.first.0);
            put_u64(out, arc.last.0);
        }
        put_varint(out, self.epoch.0);
        put_varint(out, self.replicas.len() as u64);
        for place in &self.replicas {
            put_varint(out, place.replica.0);
            put_varint(out, place.node.0);
        }
    }

    /// Reads what [`ShardRow::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let shard = ShardId(reader.varint()?);
        let arc = if reader.bool()? {
            Some(Arc { first: Position(reader.u64()?), last: Position(reader.u64()?) })
        } else {
            None
        };
        let epoch = Epoch(reader.varint()?);
        let count = reader.count(2)?;
        let place = |_| Ok(ReplicaPlace { replica: ReplicaId(reader.varint()?), node: NodeId(reader.varint()?) });
        let replicas = (0..count).map(place).collect::<Result<_, _>>()?;
        Ok(Self { shard, arc, epoch, replicas })
    }
}

/// The whole map: nodes and shards, at one version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardMap {
    /// Grows with every change.
    pub version: MapVersion,
    /// All nodes, ascending by id.
    pub nodes: Vec<NodeDescription>,
    /// All shards, ascending by id; the meta shard is first.
    pub shards: Vec<ShardRow>,
    /// Changes of the members since the founding.
    pub members: Members,
}

impl ShardMap {
    /// The description of a node.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeDescription> {
        self.nodes.binary_search_by_key(&node, |known| known.node).ok().map(|index| &self.nodes[index])
    }

    /// The row of a shard.
    #[must_use]
    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        self.shards.binary_search_by_key(&shard, |row| row.shard).ok().map(|index| &self.shards[index])
    }

    /// Encodes the map.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let has_members = self.members != Members::default();
        put_u8(&mut out, if has_members { FORMAT_WITH_MEMBERS } else { FORMAT });
        put_varint(&mut out, self.version.0);
        put_varint(&mut out, self.nodes.len() as u64);
        for node in &self.nodes {
            node.encode(&mut out);
        }
        put_varint(&mut out, self.shards.len() as u64);
        for row in &self.shards {
            row.encode(&mut out);
        }
        if has_members {
            self.members.encode(&mut out);
        }
        out.into()
    }

    /// Reads what [`ShardMap::encode`] wrote. Use [`CheckedMap::new`] to check whether it is complete.
    ///
    /// # Errors
    /// If the bytes are damaged.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        let format = reader.u8()?;
        if !matches!(format, FORMAT | FORMAT_WITH_MEMBERS) {
            return Err(CodecError("a map of format 1 or 2"));
        }
        let version = MapVersion(reader.varint()?);
        let count = reader.count(NODE_BYTES_MIN)?;
        let mut nodes = Vec::with_capacity(count);
        for _ in 0..count {
            nodes.push(NodeDescription::decode(&mut reader)?);
        }
        let count = reader.count(ROW_BYTES_MIN)?;
        let mut shards = Vec::with_capacity(count);
        for _ in 0..count {
            shards.push(ShardRow::decode(&mut reader)?);
        }
        let members = if format == FORMAT { Members::default() } else { Members::decode(&mut reader)? };
        if format != FORMAT && members == Members::default() {
            return Err(CodecError("changes of members, or format 1"));
        }
        reader.finish()?;
        Ok(Self { version, nodes, shards, members })
    }
}

const FORMAT: u8 = 1;
const FORMAT_WITH_MEMBERS: u8 = 2;
const NODE_BYTES_MIN: usize = 21;
const ROW_BYTES_MIN: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::founding::{FoundingRecord, Member};
    use proptest::prelude::*;

    #[test]
    fn a_map_is_read_back_and_cut_bytes_are_refused() {
        let member = |id: u64| Member {
            node: NodeId(id),
            incarnation: Incarnation(7),
            peer_address: "a:1".into(),
            zone: "z".into(),
            weight: 1,
        };
        let members = vec![member(1), member(300)];
        let map = FoundingRecord {
            placement: Default::default(),
            members,
            shards: 5,
            replication: 2,
            durability: Default::default(),
        }
        .layout();
        let bytes = map.encode();
        assert_eq!(ShardMap::decode(bytes.clone()), Ok(map));
        for length in 0..bytes.len() {
            assert!(ShardMap::decode(bytes.slice(..length)).is_err());
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_without_a_panic(mut bytes: Vec<u8>, format: bool) {
            if format {
                bytes.insert(0, FORMAT);
            }
            if let Ok(map) = ShardMap::decode(bytes.into()) {
                let _ = CheckedMap::new(map);
            }
        }
    }
}
