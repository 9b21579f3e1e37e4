//! The membership state that has changed since bootstrap: the member states of nodes, and replica placement plans.
//!
//! A *plan* specifies the replicas that a shard should have. The meta shard creates the plan, and the shard's leader
//! carries it out one Raft log entry at a time. The Raft group's own configuration shows how far the plan has
//! progressed.

use std::collections::BTreeMap;

use super::{
    hosts::Hosts,
    rows::{ReplicaPlace, decode_places, encode_places},
    split::Split,
};
use crate::model::{
    codec::{CodecError, Reader, put_map, put_u8, put_varint},
    level::Level,
    types::{MapVersion, NodeId, ReplicaId, ShardId},
};

/// A node's member state in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Standing {
    /// The node accepts replicas and leaderships.
    #[default]
    Active,
    /// The node remains a cluster member, but its replicas and leaderships are being moved to other nodes.
    Draining,
    /// The node has been unreachable for so long that its replicas are being rebuilt on other nodes.
    Dead,
    /// The node is being removed, and stops being a member once it holds no replicas.
    Leaving,
    /// The node was removed from the cluster, and can never return with the same id.
    Removed,
    /// The node accepts replicas, and is receiving its share of them from the other nodes, because it just joined or is
    /// back in service after being emptied.
    Filling,
}

impl Standing {
    /// All member states, in the order of their encoded values.
    pub const ALL: [Self; 6] = [Self::Active, Self::Draining, Self::Dead, Self::Leaving, Self::Removed, Self::Filling];

    /// Returns whether a node in this state accepts new replicas.
    #[must_use]
    pub fn takes_replicas(self) -> bool {
        matches!(self, Self::Active | Self::Filling)
    }
}

/// A placement plan: the set of replicas that a shard should end up with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The plan's number, which is the version of the first shard map that contained the plan.
    pub number: MapVersion,
    /// The target voters, with the preferred leader first. Once the plan is complete, the shard has no other replicas.
    pub replicas: Vec<ReplicaPlace>,
    /// The replicas that the placement plan removes from the shard. They may still exist until the plan is complete,
    /// and some of them may not be listed in the shard map.
    pub others: Vec<ReplicaPlace>,
}

/// The cluster's membership state, recorded as its differences from the initial state at bootstrap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The cluster's feature level.
    pub level: Level,
    /// The member state of every node that is not `Active`.
    pub standings: BTreeMap<NodeId, Standing>,
    /// The placement plans in progress, by shard.
    pub plans: BTreeMap<ShardId, Plan>,
    /// Replicas that were removed from their Raft groups but may still exist on disk, each with the node that must
    /// delete it.
    pub removed: BTreeMap<ReplicaId, NodeId>,
    /// The splits in progress, by parent shard. The child shard gets a row in the shard map once the parent's hash
    /// range has been divided.
    pub splits: BTreeMap<ShardId, Split>,
    /// Whether the cluster was upgraded from feature level 1, and is waiting for an operator to approve automatic node
    /// replacement and shard splits. It does neither until then.
    pub awaits_acceptance: bool,
    /// Records which nodes run in the same server process (host).
    pub hosts: Hosts,
}

const FLAG_AWAITS_ACCEPTANCE: u8 = 1;
/// Flag indicating that the encoding continues with the mapping of nodes to hosts. It is only set if some host runs
/// several nodes, so that all other shard maps keep the encoding of release 0.1.1.
const FLAG_HOSTS: u8 = 2;

impl Members {
    /// Returns a node's member state, which defaults to `Active`.
    #[must_use]
    pub fn standing(&self, node: NodeId) -> Standing {
        self.standings.get(&node).copied().unwrap_or_default()
    }

    /// Returns whether a shard is the parent or the child of a split in progress.
    #[must_use]
    pub fn is_splitting(&self, shard: ShardId) -> bool {
        self.splits.contains_key(&shard) || self.splits.values().any(|split| split.child == shard)
    }

    /// Returns whether a split in progress prevents the shard's replicas from being moved. That is the case once a
    /// majority has copied the child shard's data. Before that point, a move cancels the split instead.
    #[must_use]
    pub fn is_pinned(&self, shard: ShardId) -> bool {
        self.splits.iter().any(|(parent, split)| split.is_prepared() && (*parent == shard || split.child == shard))
    }

    /// Appends the encoded membership state to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, u64::from(self.level.0));
        put_map(out, &self.standings, |out, node, member_state| {
            put_varint(out, node.0);
            put_u8(out, *member_state as u8);
        });

        put_map(out, &self.plans, |out, shard, plan| {
            put_varint(out, shard.0);
            plan.encode(out);
        });

        put_map(out, &self.removed, |out, replica, node| {
            put_varint(out, replica.0);
            put_varint(out, node.0);
        });

        put_map(out, &self.splits, |out, shard, split| {
            put_varint(out, shard.0);
            split.encode(out);
        });

        let has_hosts = !self.hosts.0.is_empty();
        put_u8(out, (u8::from(self.awaits_acceptance) * FLAG_AWAITS_ACCEPTANCE) | (u8::from(has_hosts) * FLAG_HOSTS));
        if has_hosts {
            put_map(out, &self.hosts.0, |out, member, host| {
                put_varint(out, member.0);
                put_varint(out, host.0);
            });
        }
    }

    /// Decodes membership state written by [`Members::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let level = Level::decode(reader)?;
        let standings = decode_map(reader, 2, |reader| Ok((NodeId(reader.varint()?), decode_member_state(reader)?)))?;
        let plans = decode_map(reader, 4, |reader| Ok((ShardId(reader.varint()?), Plan::decode(reader)?)))?;
        let removed = decode_map(reader, 2, |reader| Ok((ReplicaId(reader.varint()?), NodeId(reader.varint()?))))?;
        let splits = decode_map(reader, 14, |reader| Ok((ShardId(reader.varint()?), Split::decode(reader)?)))?;

        let flags = reader.u8()?;
        let mut hosts = Hosts::default();
        if flags & FLAG_HOSTS != 0 {
            hosts.0 = decode_map(reader, 2, |reader| Ok((NodeId(reader.varint()?), NodeId(reader.varint()?))))?;
        }
        // This rejects unknown flags, and a hosts flag with an empty host mapping.
        if flags & !FLAG_AWAITS_ACCEPTANCE != u8::from(!hosts.0.is_empty()) * FLAG_HOSTS {
            return Err(CodecError("known flags of the members"));
        }

        Ok(Self {
            level,
            standings,
            plans,
            removed,
            splits,
            awaits_acceptance: flags & FLAG_AWAITS_ACCEPTANCE != 0,
            hosts,
        })
    }
}

impl Plan {
    /// Appends the encoded plan to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.number.0);
        encode_places(&self.replicas, out);
        encode_places(&self.others, out);
    }

    /// Decodes a plan written by [`Plan::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let number = MapVersion(reader.varint()?);
        Ok(Self { number, replicas: decode_places(reader)?, others: decode_places(reader)? })
    }
}

/// Decodes a node's member state from a single byte.
pub(crate) fn decode_member_state(reader: &mut Reader) -> Result<Standing, CodecError> {
    let byte = usize::from(reader.u8()?);
    Standing::ALL.get(byte).copied().ok_or(CodecError("a known standing"))
}

/// Decodes a `BTreeMap` from a count followed by key-value pairs. The keys must be strictly ascending, so that each map
/// has a single encoding.
fn decode_map<K: Ord, V>(
    reader: &mut Reader,
    item_bytes_min: usize,
    mut item: impl FnMut(&mut Reader) -> Result<(K, V), CodecError>,
) -> Result<BTreeMap<K, V>, CodecError> {
    let mut map = BTreeMap::new();
    for _ in 0..reader.count(item_bytes_min)? {
        let (key, value) = item(reader)?;
        if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(CodecError("keys that rise"));
        }
        map.insert(key, value);
    }
    Ok(map)
}
