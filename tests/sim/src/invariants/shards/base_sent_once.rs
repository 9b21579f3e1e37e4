//! A replica that needs several snapshots to catch up is sent a base only with the first.
//!
//! This holds while no leader fails and no file is lost or damaged, so only some scenarios demand it.

use std::collections::BTreeMap;

use kv_core::{
    message::PeerMessage,
    types::{NodeId, ShardId},
};

/// The name of the property.
pub const NAME: &str = "a move sends its base once";

/// The streams that have carried files to each node, by their numbers, and whether each began a base.
#[derive(Debug, Default)]
pub struct BaseSentOnce(BTreeMap<(ShardId, NodeId), BTreeMap<u64, bool>>);

impl BaseSentOnce {
    /// Sees a message that a node sends.
    pub fn observe(&mut self, to: NodeId, message: &PeerMessage) {
        if let PeerMessage::SnapshotChunk { shard, stream, file, offset, .. } = message {
            *self.0.entry((*shard, to)).or_default().entry(*stream).or_default() |= (*file, *offset) == (0, 0);
        }
    }

    /// The number of streams that have carried files of a shard to a node.
    ///
    /// # Errors
    /// If more than one of them began a base.
    pub fn streams(&self, shard: ShardId, to: NodeId) -> Result<usize, String> {
        let Some(streams) = self.0.get(&(shard, to)) else { return Ok(0) };
        match streams.values().filter(|began_base| **began_base).count() {
            0 | 1 => Ok(streams.len()),
            bases => Err(format!("node {to} was sent {bases} bases of shard {shard} in {} streams", streams.len())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_may_be_resumed_but_not_begun_again() {
        let mut judge = BaseSentOnce::default();
        let shard = ShardId(1);
        let to = NodeId(4);
        let mut send = |stream, file, offset| {
            judge.observe(to, &PeerMessage::SnapshotChunk { shard, stream, file, offset, bytes: "piece".into() });
            judge.streams(shard, to)
        };
        assert_eq!([send(1, 0, 0), send(2, 0, 5), send(3, 1, 0)], [Ok(1), Ok(2), Ok(3)]);
        assert!(send(4, 0, 0).is_err());
    }
}
