//! Shard splits, in which part of a parent shard's arc moves to a new child shard.

use crate::model::{
    codec::{CodecError, Reader, put_list, put_u64, put_u128, put_varint},
    shard_map::{
        Arc, ReplicaPlace,
        rows::{decode_places, encode_places},
    },
    types::{Epoch, NodeId, Position, ShardId},
};

/// A shard split that is in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Split {
    /// The id of the child shard that the split creates.
    pub child: ShardId,
    /// The split point. The child shard owns the hash ring positions from here to the end of the parent's range.
    pub cut: Position,
    /// The epoch that the parent's and the child's map rows have after the split.
    pub epoch: Epoch,
    /// The child shard's replicas, with the preferred leader first. Each is on a node that also holds a replica of the
    /// parent.
    pub replicas: Vec<ReplicaPlace>,
    /// The nodes that finished copying the child shard's data, sorted by id. The split waits for a majority of the
    /// child's nodes.
    pub ready: Vec<NodeId>,
}

impl Split {
    /// Returns whether a majority of the child shard's nodes have copied its data. Only then may the parent's leader
    /// split the arc.
    #[must_use]
    pub fn is_prepared(&self) -> bool {
        2 * self.ready.len() > self.replicas.len()
    }

    /// Appends the encoded split to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.child.0);
        put_u64(out, self.cut.0);
        put_varint(out, self.epoch.0);
        encode_places(&self.replicas, out);
        put_list(out, &self.ready, |out, node| put_varint(out, node.0));
    }

    /// Decodes a split written by [`Split::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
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

    /// Returns an upper bound on the split's encoded size in bytes.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        50 + 30 * self.replicas.len()
    }
}

/// Describes the records that a parent shard still holds for a child that was split off, so that the parent can drop
/// them all in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedChild {
    /// The id of the child shard that was split off. It also identifies the copies of client sessions that the parent
    /// made for the child, whose storage keys contain this id.
    pub shard: ShardId,
    /// The child shard's hash range at the time of the split.
    pub arc: Arc,
    /// The sum of the dropped records' hashes, which is subtracted from the parent shard's state digest.
    pub sum: u128,
    /// Number of records being dropped.
    pub records: u64,
    /// Total size of the dropped records' keys and values, in bytes.
    pub bytes: u64,
    /// Total size of the dropped keys and values in bytes, counting only user data.
    pub data_bytes: u64,
}

impl DroppedChild {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0);
        self.arc.encode(out);
        put_u128(out, self.sum);
        for number in [self.records, self.bytes, self.data_bytes] {
            put_varint(out, number);
        }
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        Ok(Self {
            shard: ShardId(reader.varint()?),
            arc: Arc::decode(reader)?,
            sum: reader.u128()?,
            records: reader.varint()?,
            bytes: reader.varint()?,
            data_bytes: reader.varint()?,
        })
    }
}
