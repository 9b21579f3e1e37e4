//! The shard map, which lists the cluster's nodes and the replicas for each arc of the hash ring. Every node and client
//! has a copy.
//!
//! Invariant: a [`ShardMap`] is never authoritative. It is only a routing hint. A shard's own replicated state
//! determines which keys it owns, and the shard checks the arc and epoch whenever it applies a write or serves a read.

mod bucket_index;
mod changes;
mod checked;
mod hosts;
pub mod members;
pub(crate) mod rows;
mod split;

use bytes::Bytes;

use crate::model::{
    codec::{CodecError, Reader, put_list, put_u8, put_varint},
    types::{MapVersion, NodeId, RECOVERY_BUMP, ShardId},
};

pub use changes::MapChanges;
pub use checked::{CheckedMap, MapError};
pub use hosts::Hosts;
pub use members::{Members, Plan, Standing};
pub use rows::{ADDRESS_BYTES_MAX, Arc, NodeDescription, ReplicaPlace, ShardRow};
pub use split::{DroppedChild, Split};

/// One version of the cluster's routing table, listing all nodes and shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardMap {
    /// The map's version, which increases with every change.
    pub version: MapVersion,
    /// All nodes in the cluster, sorted by id.
    pub nodes: Vec<NodeDescription>,
    /// All shards, sorted by id. The meta shard comes first.
    pub shards: Vec<ShardRow>,
    /// The membership state that has changed since bootstrap, such as the nodes' member states and the placement plans
    /// and splits in progress.
    pub members: Members,
}

impl ShardMap {
    /// Returns how many times the cluster has been recovered from quorum loss. The count is derived from the shard
    /// epochs, which each recovery advances by a fixed amount. The map version can't be used, because a recovery sets
    /// it from the clock.
    pub(crate) fn recoveries(&self) -> u64 {
        self.shards.iter().map(|row| row.epoch.0).max().unwrap_or(0) / RECOVERY_BUMP
    }

    /// Returns a node's description, or `None` if the node is not in the map.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeDescription> {
        self.nodes.binary_search_by_key(&node, |known| known.node).ok().map(|index| &self.nodes[index])
    }

    /// Returns a node's zone, which is the zone of its host. Returns an empty string if the host has no zone.
    #[must_use]
    pub fn zone_of(&self, node: NodeId) -> &str {
        self.node(self.members.hosts.of(node)).map_or("", |host| &host.zone)
    }

    /// Returns whether two nodes are in the same named zone.
    #[must_use]
    pub fn share_zone(&self, one: NodeId, other: NodeId) -> bool {
        let zone = self.zone_of(one);
        !zone.is_empty() && zone == self.zone_of(other)
    }

    /// Returns a shard's row, or `None` if the shard is not in the map.
    #[must_use]
    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        self.shards.binary_search_by_key(&shard, |row| row.shard).ok().map(|index| &self.shards[index])
    }

    /// Encodes the shard map to bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        // A map without membership changes keeps format 1, which release 0.1.0 can read.
        let has_members = self.members != Members::default();
        put_u8(&mut out, if has_members { FORMAT_WITH_MEMBERS } else { FORMAT });
        put_varint(&mut out, self.version.0);
        put_list(&mut out, &self.nodes, |out, node| node.encode(out));
        put_list(&mut out, &self.shards, |out, row| row.encode(out));
        if has_members {
            self.members.encode(&mut out);
        }
        out.into()
    }

    /// Decodes a shard map written by [`ShardMap::encode`]. This doesn't check that the map is complete, so validate it
    /// with [`CheckedMap::new`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
    pub fn decode(bytes: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(bytes);
        let format = reader.u8()?;
        if !matches!(format, FORMAT | FORMAT_WITH_MEMBERS) {
            return Err(CodecError("a map of format 1 or 2"));
        }
        let version = MapVersion(reader.varint()?);

        let nodes = reader.unbounded_list(NODE_BYTES_MIN, NodeDescription::decode)?;
        let shards = reader.unbounded_list(ROW_BYTES_MIN, ShardRow::decode)?;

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
    use crate::{
        membership::bootstrap::{BootstrapRecord, Member},
        model::types::Incarnation,
    };
    use proptest::prelude::*;

    #[test]
    fn a_map_round_trips_and_truncated_bytes_are_rejected() {
        let member = |id: u64| Member {
            node: NodeId(id),
            incarnation: Incarnation(7),
            peer_address: "a:1".into(),
            zone: "z".into(),
            weight: 1,
        };
        let members = vec![member(1), member(300)];
        let map = BootstrapRecord {
            placement: Default::default(),
            level: Default::default(),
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
