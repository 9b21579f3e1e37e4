//! The parts of a map: arcs, the descriptions of nodes, and the rows of shards.

use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_u128, put_varint},
    types::{Epoch, Incarnation, NodeId, Position, ReplicaId, ShardId},
};

/// Longest address or zone name, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Most replicas in a list of a plan. A longer one does not decode.
const PLACES_MAX: usize = 256;

/// A range of the ring: all positions from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Arc {
    /// The lowest position.
    pub first: Position,
    /// The highest position.
    pub last: Position,
}

impl Arc {
    /// The last position of the lower half. A split cuts behind it.
    #[must_use]
    #[doc(hidden)]
    pub fn middle(self) -> Position {
        Position(self.first.0 + (self.last.0 - self.first.0) / 2)
    }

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

    /// Whether both arcs have a position in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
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
        let peer_address = text()?;
        let client_address = text()?;
        let zone = text()?;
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

    /// Appends its encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0);
        put_u8(out, u8::from(self.arc.is_some()));
        if let Some(arc) = self.arc {
            put_u64(out, arc.first.0);
            put_u64(out, arc.last.0);
        }
        put_varint(out, self.epoch.0);
        encode_places(&self.replicas, out);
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

/// Appends places of replicas.
pub(crate) fn encode_places(places: &[ReplicaPlace], out: &mut Vec<u8>) {
    put_varint(out, places.len() as u64);
    for place in places {
        put_varint(out, place.replica.0);
        put_varint(out, place.node.0);
    }
}

/// Decodes what [`encode_places`] wrote.
pub(crate) fn decode_places(reader: &mut Reader) -> Result<Vec<ReplicaPlace>, CodecError> {
    let count = reader.count(2)?;
    if count > PLACES_MAX {
        return Err(CodecError("as many replicas as a group may have"));
    }
    (0..count)
        .map(|_| Ok(ReplicaPlace { replica: ReplicaId(reader.varint()?), node: NodeId(reader.varint()?) }))
        .collect()
}
