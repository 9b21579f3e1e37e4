//! A replica that needs several Raft snapshots to catch up receives a base file only with the first one.
//!
//! This only holds if no leader fails and no file is lost or corrupted, so only some scenarios check it.

use std::collections::BTreeMap;

use kv_core::{
    message::PeerMessage,
    types::{NodeId, ShardId},
};

/// The property name that failure reports use when a replica move sends its base file more than once.
pub const NAME: &str = "a move sends its base once";

/// Checks that a replica move sends the shard's base checkpoint file only once, even if it takes several Raft
/// snapshots. For each snapshot stream, records whether it sent the first chunk of a base file.
#[derive(Debug, Default)]
pub struct BaseSentOnce(BTreeMap<(ShardId, NodeId), BTreeMap<u64, bool>>);

impl BaseSentOnce {
    /// Records an outgoing peer message if it is a snapshot chunk.
    pub fn observe(&mut self, to: NodeId, message: &PeerMessage) {
        if let PeerMessage::SnapshotChunk { shard, stream, file, offset, .. } = message {
            *self.0.entry((*shard, to)).or_default().entry(*stream).or_default() |= (*file, *offset) == (0, 0);
        }
    }

    /// Returns the number of snapshot streams that carried files of `shard` to node `to`.
    ///
    /// # Errors
    /// Fails if more than one of those streams sent the start of a base file.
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
    fn a_base_may_be_resumed_but_not_restarted() {
        let mut checker = BaseSentOnce::default();
        let shard = ShardId(1);
        let to = NodeId(4);
        let mut send = |stream, file, offset| {
            checker.observe(to, &PeerMessage::SnapshotChunk { shard, stream, file, offset, bytes: "piece".into() });
            checker.streams(shard, to)
        };
        assert_eq!([send(1, 0, 0), send(2, 0, 5), send(3, 1, 0)], [Ok(1), Ok(2), Ok(3)]);
        assert!(send(4, 0, 0).is_err());
    }
}
