//! The building blocks of a shard map: arcs, node descriptions and shard rows.

use crate::model::{
    codec::{CodecError, Reader, put_bytes, put_list, put_option, put_u64, put_u128, put_varint},
    types::{Epoch, Incarnation, NodeId, Position, ReplicaId, ShardId},
};

/// Maximum length of an address or zone name, in bytes.
pub const ADDRESS_BYTES_MAX: usize = 300;

/// Maximum number of replicas in an encoded replica list, such as that of a placement plan. A longer list fails to
/// decode.
const PLACES_MAX: usize = 256;

/// An inclusive range of hash ring positions, from `first` to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Arc {
    /// The lowest ring position in the arc.
    pub first: Position,
    /// The highest ring position in the arc.
    pub last: Position,
}

impl Arc {
    /// Returns the last position of the arc's lower half. A split divides the arc just after this position.
    #[must_use]
    #[doc(hidden)]
    pub fn middle(self) -> Position {
        Position(self.first.0 + (self.last.0 - self.first.0) / 2)
    }

    /// The arc that covers the whole hash ring.
    pub const RING: Self = Self { first: Position(0), last: Position(u64::MAX) };

    /// Returns the leading part of this arc that lies within `other`, or `None` if `other` doesn't contain this arc's
    /// first position.
    #[must_use]
    pub fn beginning_in(self, other: Self) -> Option<Self> {
        other.contains(self.first).then(|| Self { last: self.last.min(other.last), ..self })
    }

    /// Returns whether `other` is a prefix of this arc, or equal to it.
    #[must_use]
    pub fn begins_with(self, other: Self) -> bool {
        other.first == self.first && self.contains(other.last)
    }

    /// Returns the part of this arc that comes after the end of `other`, or `None` if that part is empty.
    #[must_use]
    pub fn behind(self, other: Self) -> Option<Self> {
        (other.last < self.last).then(|| Self { first: self.first.max(other.last.next()), ..self })
    }

    /// Returns whether the arc contains `position`.
    #[must_use]
    pub const fn contains(&self, position: Position) -> bool {
        self.first.0 <= position.0 && position.0 <= self.last.0
    }

    /// Returns whether the two arcs have at least one position in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    /// Appends the arc's first and last position to `out`, as 8 bytes each.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put_u64(out, self.first.0);
        put_u64(out, self.last.0);
    }

    /// Decodes an arc written by [`Arc::encode`], without checking the order of its positions.
    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        Ok(Self { first: Position(reader.u64()?), last: Position(reader.u64()?) })
    }
}

/// The description of a node, as recorded in the meta shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDescription {
    /// The node's id.
    pub node: NodeId,
    /// The random id of the node's data directory.
    pub incarnation: Incarnation,
    /// The address at which peers reach the node, as `host:port`. The host is a name or an IP address.
    pub peer_address: String,
    /// The address at which clients reach the node. Empty until the node has announced it.
    pub client_address: String,
    /// The node's failure domain. If empty, the node counts as its own failure domain.
    pub zone: String,
    /// The node's share of the load relative to the other nodes. At least 1.
    pub weight: u32,
}

impl NodeDescription {
    /// Returns the combined length of the node's addresses and zone name, in bytes.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        self.peer_address.len() + self.client_address.len() + self.zone.len()
    }

    /// Appends the encoded node description to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.node.0);
        put_u128(out, self.incarnation.0);
        put_bytes(out, self.peer_address.as_bytes());
        put_bytes(out, self.client_address.as_bytes());
        put_bytes(out, self.zone.as_bytes());
        put_varint(out, u64::from(self.weight));
    }

    /// Decodes a node description written by [`NodeDescription::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, or an address or zone name is longer than [`ADDRESS_BYTES_MAX`].
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let node = NodeId(reader.varint()?);
        let incarnation = Incarnation(reader.u128()?);
        let peer_address = decode_text(reader)?;
        let client_address = decode_text(reader)?;
        let zone = decode_text(reader)?;
        let weight = u32::try_from(reader.varint()?).map_err(|_| CodecError("a weight"))?;
        Ok(Self { node, incarnation, peer_address, client_address, zone, weight })
    }
}

/// A replica of a shard, and the node that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaPlace {
    /// The replica's id.
    pub replica: ReplicaId,
    /// The node that holds the replica.
    pub node: NodeId,
}

/// A shard's entry in the shard map, with its arc of the hash ring and its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardRow {
    /// The shard's id.
    pub shard: ShardId,
    /// The arc of the hash ring that the shard owns, or `None` for the meta shard.
    pub arc: Option<Arc>,
    /// The version of this row, which increases whenever the shard's arc or replicas change.
    pub epoch: Epoch,
    /// The shard's replicas, with the preferred leader first.
    pub replicas: Vec<ReplicaPlace>,
}

impl ShardRow {
    /// Returns the node that should lead the shard.
    #[must_use]
    pub fn preferred_leader(&self) -> Option<NodeId> {
        self.replicas.first().map(|place| place.node)
    }

    /// Returns the nodes that hold the shard's replicas, with the preferred leader first.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|place| place.node).collect()
    }

    /// Returns the id of the shard's replica on `node`, if there is one.
    #[must_use]
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        self.replicas.iter().find(|place| place.node == node).map(|place| place.replica)
    }

    /// Appends the encoded shard row to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0);
        put_option(out, self.arc, |out, arc| arc.encode(out));
        put_varint(out, self.epoch.0);
        encode_places(&self.replicas, out);
    }

    /// Decodes a shard row written by [`ShardRow::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let shard = ShardId(reader.varint()?);
        let arc = reader.option(Arc::decode)?;
        let epoch = Epoch(reader.varint()?);
        let replicas = (0..reader.count(2)?).map(|_| decode_place(reader)).collect::<Result<_, _>>()?;
        Ok(Self { shard, arc, epoch, replicas })
    }
}

/// Appends a list of replicas to `out`, as a count followed by pairs of replica id and node id.
pub(crate) fn encode_places(places: &[ReplicaPlace], out: &mut Vec<u8>) {
    put_list(out, places, |out, place| {
        put_varint(out, place.replica.0);
        put_varint(out, place.node.0);
    });
}

/// Decodes a list of replicas written by [`encode_places`].
pub(crate) fn decode_places(reader: &mut Reader) -> Result<Vec<ReplicaPlace>, CodecError> {
    let count = reader.count_at_most(2, PLACES_MAX, CodecError("as many replicas as a group may have"))?;
    (0..count).map(|_| decode_place(reader)).collect()
}

fn decode_place(reader: &mut Reader) -> Result<ReplicaPlace, CodecError> {
    Ok(ReplicaPlace { replica: ReplicaId(reader.varint()?), node: NodeId(reader.varint()?) })
}

/// Decodes an address or a zone name: a UTF-8 string of at most [`ADDRESS_BYTES_MAX`] bytes.
pub(crate) fn decode_text(reader: &mut Reader) -> Result<String, CodecError> {
    let bytes = reader.bytes()?;
    if bytes.len() > ADDRESS_BYTES_MAX {
        return Err(CodecError("a text of at most 300 bytes"));
    }
    String::from_utf8(bytes.to_vec()).map_err(|_| CodecError("text in UTF-8"))
}
