//! The members of the cluster, as far as they differ from those of the founding: standings of nodes, and plans for
//! replicas.
//!
//! A *plan* says which replicas a shard is to have. The meta shard makes it; the leader of the shard's group carries it
//! out, one entry of the group's log after the other. The group's own configuration says how far it has come.

use std::collections::BTreeMap;

use super::{
    hosts::Hosts,
    rows::{ReplicaPlace, decode_places, encode_places},
    split::Split,
};
use crate::model::{
    codec::{CodecError, Reader, put_u8, put_varint},
    level::Level,
    types::{MapVersion, NodeId, ReplicaId, ShardId},
};

/// The standing of a node in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Standing {
    /// It takes replicas and leaderships.
    #[default]
    Active,
    /// Its replicas and leaderships are moved to other nodes. It stays a member.
    Draining,
    /// It has been silent for so long that its replicas are made anew on other nodes.
    Dead,
    /// It is being removed. Once it holds no replica, it is no member any more.
    Leaving,
    /// It was removed, and never comes back under its id.
    Removed,
    /// It takes replicas, and gets its share of those that other nodes have: it joined, or was emptied before.
    Filling,
}

impl Standing {
    /// All standings.
    pub const ALL: [Self; 6] = [Self::Active, Self::Draining, Self::Dead, Self::Leaving, Self::Removed, Self::Filling];

    /// Whether the node takes new replicas.
    #[must_use]
    pub fn takes_replicas(self) -> bool {
        matches!(self, Self::Active | Self::Filling)
    }
}

/// The replicas that a shard is to have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Its number: the version of the map that first had it.
    pub number: MapVersion,
    /// These replicas are to vote, and no others are to be there. The first is the preferred leader.
    pub replicas: Vec<ReplicaPlace>,
    /// Other replicas that may be there until the plan is carried out, besides those of the shard's row.
    pub others: Vec<ReplicaPlace>,
}

/// The members, as far as they differ from those of the founding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The cluster's level.
    pub level: Level,
    /// Nodes that are not active.
    pub standings: BTreeMap<NodeId, Standing>,
    /// Plans that are being carried out.
    pub plans: BTreeMap<ShardId, Plan>,
    /// Replicas that were removed from their groups and may still be on their nodes, which must remove them.
    pub removed: BTreeMap<ReplicaId, NodeId>,
    /// Splits that are under way, by the shard that is split. The new shard has a row once the old one's arc is cut.
    pub splits: BTreeMap<ShardId, Split>,
    /// The cluster was upgraded from the first level. It replaces no node and splits no shard by itself until a person
    /// accepts.
    pub awaits_acceptance: bool,
    /// The members that share a machine.
    pub hosts: Hosts,
}

const FLAG_AWAITS_ACCEPTANCE: u8 = 1;
/// The hosts follow. A map without further members is encoded as in release 0.1.1.
const FLAG_HOSTS: u8 = 2;

impl Members {
    /// The standing of a node.
    #[must_use]
    pub fn standing(&self, node: NodeId) -> Standing {
        self.standings.get(&node).copied().unwrap_or_default()
    }

    /// Whether a shard is being split, or was just split off.
    #[must_use]
    pub fn is_splitting(&self, shard: ShardId) -> bool {
        self.splits.contains_key(&shard) || self.splits.values().any(|split| split.child == shard)
    }

    /// Whether a split keeps the shard's replicas where they are. One that is still being prepared gives way to a plan.
    #[must_use]
    pub fn is_pinned(&self, shard: ShardId) -> bool {
        self.splits.iter().any(|(parent, split)| split.is_prepared() && (*parent == shard || split.child == shard))
    }

    /// Appends its encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, u64::from(self.level.0));
        put_varint(out, self.standings.len() as u64);
        for (node, member_state) in &self.standings {
            put_varint(out, node.0);
            put_u8(out, *member_state as u8);
        }

        put_varint(out, self.plans.len() as u64);
        for (shard, plan) in &self.plans {
            put_varint(out, shard.0);
            plan.encode(out);
        }

        put_varint(out, self.removed.len() as u64);
        for (replica, node) in &self.removed {
            put_varint(out, replica.0);
            put_varint(out, node.0);
        }

        put_varint(out, self.splits.len() as u64);
        for (shard, split) in &self.splits {
            put_varint(out, shard.0);
            split.encode(out);
        }

        let has_hosts = !self.hosts.0.is_empty();
        put_u8(out, (u8::from(self.awaits_acceptance) * FLAG_AWAITS_ACCEPTANCE) | (u8::from(has_hosts) * FLAG_HOSTS));
        if has_hosts {
            put_varint(out, self.hosts.0.len() as u64);
            for (member, host) in &self.hosts.0 {
                put_varint(out, member.0);
                put_varint(out, host.0);
            }
        }
    }

    /// Reads what [`Members::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged.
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
        // This refuses unknown flags, and the flag for hosts without any host.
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
    /// Appends its encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.number.0);
        encode_places(&self.replicas, out);
        encode_places(&self.others, out);
    }

    /// Reads what [`Plan::encode`] wrote.
    ///
    /// # Errors
    /// If the bytes are damaged.
    pub fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let number = MapVersion(reader.varint()?);
        Ok(Self { number, replicas: decode_places(reader)?, others: decode_places(reader)? })
    }
}

/// Decodes a standing.
pub(crate) fn decode_member_state(reader: &mut Reader) -> Result<Standing, CodecError> {
    let byte = usize::from(reader.u8()?);
    Standing::ALL.get(byte).copied().ok_or(CodecError("a known standing"))
}

/// Decodes pairs whose keys rise, so that one map has one encoding.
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
