//! A split of a shard: a part of its arc goes to a new shard.

use crate::model::{
    codec::{CodecError, Reader, put_u64, put_u128, put_varint},
    shard_map::{
        Arc, ReplicaPlace,
        rows::{decode_places, encode_places},
    },
    types::{Epoch, NodeId, Position, ShardId},
};

/// A split that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Split {
    /// The new shard.
    pub child: ShardId,
    /// Its first position. It gets the arc from here to the end of the other shard's.
    pub cut: Position,
    /// The epoch of both shards' rows after the split.
    pub epoch: Epoch,
    /// The new shard's replicas, the preferred leader first. Each is on a node that has one of the other shard.
    pub replicas: Vec<ReplicaPlace>,
    /// Nodes that have copied what the new shard will hold, ascending. The split waits for a majority of its nodes.
    pub ready: Vec<NodeId>,
}

impl Split {
    /// Whether a majority of its nodes is ready. Only then the shard's leader may cut the arc.
    #[must_use]
    pub fn is_prepared(&self) -> bool {
        2 * self.ready.len() > self.replicas.len()
    }

    /// Appends its encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.child.0);
        put_u64(out, self.cut.0);
        put_varint(out, self.epoch.0);
        encode_places(&self.replicas, out);
        put_varint(out, self.ready.len() as u64);
        self.ready.iter().for_each(|node| put_varint(out, node.0));
    }

    /// Reads what [`Split::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let child = ShardId(reader.varint()?);
        let cut = Position(reader.u64()?);
        let epoch = Epoch(reader.varint()?);
        let replicas = decode_places(reader)?;
        let ready = (0..reader.count(1)?).map(|_| reader.varint().map(NodeId)).collect::<Result<Vec<_>, _>>()?;
        if child == ShardId(0) || epoch == Epoch(0) || replicas.is_empty() {
            return Err(CodecError("a split with a new shard, an epoch and replicas"));
        }
        if !ready.is_sorted_by(|a, b| a < b) || !ready.iter().all(|node| replicas.iter().any(|at| at.node == *node)) {
            return Err(CodecError("nodes of the new shard, ascending"));
        }
        Ok(Self { child, cut, epoch, replicas, ready })
    }

    /// An estimate of its encoded bytes, never too low.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        50 + 30 * self.replicas.len()
    }
}

/// The records that a shard has of a split child, which it drops all at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedChild {
    /// The child. The sessions that were copied for it have this id in their keys.
    pub shard: ShardId,
    /// Its arc at the split.
    pub arc: Arc,
    /// The records' part of the parent's digest.
    pub sum: u128,
    /// Their number.
    pub records: u64,
    /// Bytes of their keys and values.
    pub bytes: u64,
    /// The same for the entries of users alone.
    pub data_bytes: u64,
}

impl DroppedChild {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0);
        put_u64(out, self.arc.first.0);
        put_u64(out, self.arc.last.0);
        put_u128(out, self.sum);
        for number in [self.records, self.bytes, self.data_bytes] {
            put_varint(out, number);
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let shard = ShardId(reader.varint()?);
        let arc = Arc { first: Position(reader.u64()?), last: Position(reader.u64()?) };
        Ok(Self {
            shard,
            arc,
            sum: reader.u128()?,
            records: reader.varint()?,
            bytes: reader.varint()?,
            data_bytes: reader.varint()?,
        })
    }
}
