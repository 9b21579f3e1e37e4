//! The bootstrap record: its encoding, the cluster id, and the initial shard layout.
//!
//! The record is written once and never changed. Like the hash ring, its encoding is frozen, because the cluster id is
//! a hash of the encoded record.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128};

use crate::{
    membership::placement::{place, place_by_zones, place_meta},
    model::{
        codec::{CodecError, Reader, put_bytes, put_u8, put_u64, put_u128, put_varint},
        configuration::Configuration,
        error::Error,
        level::Level,
        ring::{RING_VERSION, arcs},
        shard_map::{ADDRESS_BYTES_MAX, Members, NodeDescription, ReplicaPlace, ShardMap, ShardRow, rows::decode_text},
        types::{ClusterId, Durability, Epoch, Incarnation, META_SHARD, MapVersion, NodeId, ReplicaId, ShardId},
    },
};

/// Maximum number of members with which a cluster can be bootstrapped. More are rejected as invalid. The cluster can
/// grow beyond this limit later.
pub const MEMBERS_MAX: usize = Level::FIRST.members_max();
/// Maximum number of shards with which a cluster can be bootstrapped, excluding the meta shard. More are rejected as
/// invalid. The cluster can grow beyond this limit later.
pub const SHARDS_MAX: u32 = Level::FIRST.shards_max() as u32;
/// Default number of shards, excluding the meta shard.
pub const SHARDS_DEFAULT: u32 = 12;
/// Maximum number of replicas per shard. More are rejected as invalid.
pub const REPLICATION_MAX: u32 = 7;
/// Default number of replicas per shard.
pub const REPLICATION_DEFAULT: u32 = 3;
/// Maximum weight (relative load share) of a node. A greater weight is rejected as invalid.
pub const WEIGHT_MAX: u32 = 64;

/// The bootstrap settings on which all of a cluster's initial members must agree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapSettings {
    /// The initial members and their peer addresses, ordered by id. Members must agree on the ids, but may use
    /// different addresses for each other.
    pub members: BTreeMap<NodeId, String>,
    /// Number of shards, excluding the meta shard.
    pub shards: u32,
    /// Number of replicas per shard. Shards get fewer replicas if the cluster has fewer members than this.
    pub replication: u32,
    /// The default durability, for writes that don't specify one.
    pub durability: Durability,
}

impl BootstrapSettings {
    /// Creates default settings for a cluster with the given initial members.
    #[must_use]
    pub fn new(members: BTreeMap<NodeId, String>) -> Self {
        Self { members, shards: SHARDS_DEFAULT, replication: REPLICATION_DEFAULT, durability: Durability::default() }
    }

    /// Checks that all settings are within their limits.
    ///
    /// # Errors
    /// Returns `Invalid`, with a message that names the offending setting.
    pub fn check(&self) -> Result<(), Error> {
        if self.members.is_empty() || self.members.len() > MEMBERS_MAX {
            return Err(Error::invalid(format!(
                "the cluster has {} members; a bootstrap needs 1 to {MEMBERS_MAX}",
                self.members.len()
            )));
        }
        if self.members.contains_key(&NodeId(0)) {
            return Err(Error::invalid("a member has the id 0; ids begin at 1"));
        }
        if let Some((node, _)) = self.members.iter().find(|(_, address)| address.len() > ADDRESS_BYTES_MAX) {
            return Err(Error::invalid(format!("the address of node {node} is longer than {ADDRESS_BYTES_MAX} bytes")));
        }

        if self.shards == 0 || self.shards > SHARDS_MAX {
            return Err(Error::invalid(format!(
                "{} shards were requested; the number must be 1 to {SHARDS_MAX}",
                self.shards
            )));
        }
        if self.replication == 0 || self.replication > REPLICATION_MAX {
            return Err(Error::invalid(format!(
                "{} replicas were requested; the number must be 1 to {REPLICATION_MAX}",
                self.replication
            )));
        }
        Ok(())
    }

    /// Returns a digest of the member ids, shard count, replication factor, durability and ring version.
    #[must_use]
    pub fn digest(&self) -> ConfigurationDigest {
        digest(self.members.keys().copied(), self.shards, self.replication, self.durability)
    }
}

impl ConfigurationDigest {
    /// Mixes a list of peer addresses into the digest. Used when node ids are positions in that list, since all members
    /// must then agree on the list too.
    pub(super) fn with_addresses<'a>(self, addresses: impl Iterator<Item = &'a String>) -> Self {
        Self(addresses.fold(self.0, |digest, address| xxh3_64_with_seed(address.as_bytes(), digest)))
    }
}

/// A digest of the bootstrap settings on which all members must agree. It doesn't cover zones, weights or incarnations.
/// It covers addresses only if node ids are derived from a shared address list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConfigurationDigest(pub u64);

fn digest(
    ids: impl ExactSizeIterator<Item = NodeId>,
    shards: u32,
    replication: u32,
    durability: Durability,
) -> ConfigurationDigest {
    let mut bytes = Vec::new();
    put_u8(&mut bytes, FORMAT);
    put_varint(&mut bytes, u64::from(RING_VERSION));
    put_varint(&mut bytes, ids.len() as u64);
    for id in ids {
        put_varint(&mut bytes, id.0);
    }
    put_varint(&mut bytes, u64::from(shards));
    put_varint(&mut bytes, u64::from(replication));
    put_u8(&mut bytes, durability_byte(durability));
    ConfigurationDigest(xxh3_64(&bytes))
}

/// An initial member of a cluster, as listed in the bootstrap record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's node id.
    pub node: NodeId,
    /// The incarnation (random id) of the member's data directory.
    pub incarnation: Incarnation,
    /// The member's peer address at the time of the bootstrap.
    pub peer_address: String,
    /// The name of the member's zone (failure domain). If empty, the member is treated as the only node in its zone.
    pub zone: String,
    /// The member's share of the load relative to the other nodes. At least 1.
    pub weight: u32,
}

/// The algorithm that places a new cluster's shards on its initial members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Placement {
    /// Places replicas with [`place`], which puts load balance first. No node gets more than its share of the replicas,
    /// even if that leaves a quorum of some shard in a single zone.
    #[default]
    ByLoad,
    /// Spreads each shard's replicas across zones using [`place_by_zones`].
    ByZones,
}

/// The immutable record that defines a new cluster: its initial members and settings. Decoding checks that all fields
/// are within their limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapRecord {
    /// The cluster's initial members, ordered by id.
    pub members: Vec<Member>,
    /// Initial number of shards, excluding the meta shard.
    pub shards: u32,
    /// Number of replicas per shard. Shards get fewer replicas if the cluster has fewer members than this.
    pub replication: u32,
    /// The default durability, for writes that don't specify one.
    pub durability: Durability,
    /// The algorithm that places the initial shards on the members.
    pub placement: Placement,
    /// The feature level at which the cluster starts. It is [`Level::FIRST`] in the records of releases up to 0.1.8.
    pub level: Level,
}

impl BootstrapRecord {
    /// Returns the cluster id, which is the hash of the encoded record.
    #[must_use]
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(xxh3_128(&self.encode()))
    }

    /// Returns the digest of the settings in the record. See [`BootstrapSettings::digest`].
    #[must_use]
    pub fn configuration_digest(&self) -> ConfigurationDigest {
        let ids = self.members.iter().map(|member| member.node);
        digest(ids, self.shards, self.replication, self.durability)
    }

    /// Returns the initial member with the given id, if there is one.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&node, |member| member.node).ok()?;
        Some(&self.members[index])
    }

    /// Returns the cluster's initial shard map (version 0). It contains the meta shard and the data shards, which are
    /// numbered from 1 in the order of their hash ranges.
    ///
    /// Replica ids are numbered from 1 across all shards, so each is unique. Within a shard, the preferred leader's
    /// replica comes first. [`configuration`] derives a shard's Raft configuration from its row in the map.
    #[must_use]
    pub fn layout(&self) -> ShardMap {
        let nodes: Vec<_> = self.members.iter().map(description).collect();
        let arcs: BTreeMap<_, _> = (1..).map(ShardId).zip(arcs(self.shards)).collect();
        let positions = arcs.iter().map(|(shard, arc)| (*shard, arc.first)).collect();
        let placed = match self.placement {
            Placement::ByLoad => {
                let mut placed = place(&nodes, &positions, self.replication);
                placed.insert(META_SHARD, place_meta(&nodes));
                placed
            }
            Placement::ByZones => place_by_zones(&nodes, &positions, self.replication),
        };

        let mut last = ReplicaId(0);
        let mut replica = |node| {
            last = last.next();
            ReplicaPlace { replica: last, node }
        };
        let shards = placed
            .into_iter()
            .map(|(shard, nodes)| ShardRow {
                shard,
                arc: arcs.get(&shard).copied(),
                epoch: Epoch(1),
                replicas: nodes.into_iter().map(&mut replica).collect(),
            })
            .collect();
        ShardMap { version: MapVersion(0), nodes, shards, members: Members { level: self.level, ..Members::default() } }
    }

    /// Encodes the record, for storing on disk and for sending to other members.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        if self.level > Level::FIRST {
            put_u8(&mut out, FORMAT_WITH_LEVEL);
            put_varint(&mut out, u64::from(self.level.0));
        }
        put_u8(&mut out, if self.placement == Placement::ByZones { FORMAT_BY_ZONES } else { FORMAT });
        put_varint(&mut out, u64::from(RING_VERSION));
        put_varint(&mut out, u64::from(self.shards));
        put_varint(&mut out, u64::from(self.replication));
        put_u8(&mut out, durability_byte(self.durability));
        put_varint(&mut out, self.members.len() as u64);
        for member in &self.members {
            put_varint(&mut out, member.node.0);
            put_u128(&mut out, member.incarnation.0);
            put_bytes(&mut out, member.peer_address.as_bytes());
            put_bytes(&mut out, member.zone.as_bytes());
            put_varint(&mut out, u64::from(member.weight));
        }
        let hash = xxh3_64(&out);
        put_u64(&mut out, hash);
        out.into()
    }

    /// Decodes the output of [`BootstrapRecord::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, a field is out of range, or the format or ring version is unknown.
    pub fn decode(bytes: &Bytes) -> Result<Self, CodecError> {
        let Some(length) = bytes.len().checked_sub(HASH_BYTES) else { return Err(CodecError("a bootstrap record")) };
        if Reader::new(bytes.slice(length..)).u64()? != xxh3_64(&bytes[..length]) {
            return Err(CodecError("a bootstrap record whose hash is right"));
        }

        let mut reader = Reader::new(bytes.slice(..length));
        let (level, format) = match reader.u8()? {
            FORMAT_WITH_LEVEL => match Level::decode(&mut reader)? {
                level if level > Level::FIRST && level <= Level::NEWEST => (level, reader.u8()?),
                _ => return Err(CodecError("a bootstrap record of a known level")),
            },
            format => (Level::FIRST, format),
        };
        let placement = match format {
            FORMAT => Placement::ByLoad,
            FORMAT_BY_ZONES => Placement::ByZones,
            _ => return Err(CodecError("a bootstrap record of a known format")),
        };
        if reader.varint()? != u64::from(RING_VERSION) {
            return Err(CodecError("a bootstrap record of ring version 1"));
        }

        let shards = u32::try_from(reader.varint()?).map_err(|_| CodecError("a number of shards"))?;
        let replication = u32::try_from(reader.varint()?).map_err(|_| CodecError("a number of replicas"))?;
        let durability = if reader.bool()? { Durability::Async } else { Durability::Sync };

        let count = reader.count_at_most(20, MEMBERS_MAX, CodecError("a bootstrap record within its bounds"))?;
        let members = (0..count).map(|_| decode_member(&mut reader)).collect::<Result<Vec<_>, _>>()?;
        reader.finish()?;

        let ascending = members.array_windows().all(|[a, b]| a.node < b.node);
        let weighted = members.iter().all(|member| (1..=WEIGHT_MAX).contains(&member.weight));
        let settings = BootstrapSettings {
            members: members.iter().map(|member| (member.node, member.peer_address.clone())).collect(),
            shards,
            replication,
            durability,
        };
        if !ascending || !weighted || settings.check().is_err() {
            return Err(CodecError("a bootstrap record within its bounds"));
        }
        Ok(Self { members, shards, replication, durability, placement, level })
    }
}

/// Returns a shard's initial Raft configuration, in which every replica in its shard map row is a voter.
#[must_use]
pub fn configuration(row: &ShardRow) -> Configuration {
    let nodes: BTreeMap<_, _> = row.replicas.iter().map(|place| (place.replica, place.node)).collect();
    Configuration { voters: nodes.keys().copied().collect(), nodes, ..Configuration::default() }
}

const FORMAT: u8 = 1;
const FORMAT_BY_ZONES: u8 = 2;
/// The format of a record whose level is above the first. The level follows, and then the record in format 1 or 2.
const FORMAT_WITH_LEVEL: u8 = 3;
const HASH_BYTES: usize = 8;

fn durability_byte(durability: Durability) -> u8 {
    match durability {
        Durability::Sync => 0,
        Durability::Async => 1,
    }
}

fn decode_member(reader: &mut Reader) -> Result<Member, CodecError> {
    let node = NodeId(reader.varint()?);
    let incarnation = Incarnation(reader.u128()?);
    let peer_address = decode_text(reader)?;
    let zone = decode_text(reader)?;
    let weight = u32::try_from(reader.varint()?).map_err(|_| CodecError("a weight"))?;
    Ok(Member { node, incarnation, peer_address, zone, weight })
}

fn description(member: &Member) -> NodeDescription {
    NodeDescription {
        node: member.node,
        incarnation: member.incarnation,
        peer_address: member.peer_address.clone(),
        client_address: String::new(),
        zone: member.zone.clone(),
        weight: member.weight,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::shard_map::CheckedMap;
    use proptest::prelude::*;

    /// Returns a bootstrap record with members `1..=count`, all with equal weight and no zone.
    pub(crate) fn record(count: u64, shards: u32, replication: u32) -> BootstrapRecord {
        let members = (1..=count)
            .map(|id| Member {
                node: NodeId(id),
                incarnation: Incarnation(u128::from(id) * 11),
                peer_address: format!("host-{id}:7201"),
                zone: String::new(),
                weight: 1,
            })
            .collect();
        BootstrapRecord {
            members,
            shards,
            replication,
            durability: Durability::Sync,
            placement: Placement::ByLoad,
            level: Level::FIRST,
        }
    }

    /// Returns a bootstrap record with zone-aware placement. Each letter of `zones` adds one member, in the zone named
    /// by that letter.
    pub(crate) fn zoned(zones: &str, shards: u32, replication: u32) -> BootstrapRecord {
        let mut record = record(zones.len() as u64, shards, replication);
        record.members.iter_mut().zip(zones.chars()).for_each(|(member, zone)| member.zone = zone.into());
        BootstrapRecord { placement: Placement::ByZones, ..record }
    }

    /// Checks the initial shard layout against golden values, for both load-based and zone-aware placement. Nodes
    /// recompute the layout on every start, so it must never change.
    #[test]
    fn golden_layouts_with_zones() {
        let layout = |record: BootstrapRecord| {
            assert_eq!(BootstrapRecord::decode(&record.encode()).as_ref(), Ok(&record));
            let row = |row: &ShardRow| row.nodes().iter().map(ToString::to_string).collect::<String>();
            (record.encode()[0], record.layout().shards.iter().map(row).collect::<Vec<_>>().join(" "))
        };
        let by_load = BootstrapRecord { placement: Placement::ByLoad, ..zoned("aabbc", 12, 3) };
        assert_eq!(layout(by_load), (1, "12345 425 245 452 352 451 254 523 523 315 321 314 234".to_owned()));
        assert_eq!(
            layout(zoned("aabbc", 12, 3)),
            (2, "12345 425 531 452 351 451 253 523 514 315 254 531 254".to_owned())
        );
        let mut uneven = zoned("aaabbcd", 12, 5);
        uneven.members[1].weight = 3;
        assert_eq!(
            layout(uneven),
            (2, "12456 47326 24571 24653 52617 27461 76253 25714 52634 35472 25671 52634 42176".to_owned())
        );
    }

    /// Checks the record's encoding against a golden value. The cluster id is a hash of this encoding, so it must never
    /// change.
    #[test]
    fn golden_encoding() {
        let record = record(1, 12, 3);
        let bytes = record.encode();
        let hex = crate::model::codec::hex(&bytes);
        assert_eq!(hex, "01010c030001010b0000000000000000000000000000000b686f73742d313a373230310001a3409839d879a1b0");
        assert_eq!(record.cluster_id().to_string(), "716950792ea28751c7644af758b89bdc");
    }

    #[test]
    fn a_level_precedes_the_earlier_encoding_and_reaches_the_initial_map() {
        for first in [record(3, 12, 3), zoned("abc", 12, 3)] {
            let record = BootstrapRecord { level: Level(7), ..first.clone() };
            let content = |record: &BootstrapRecord| record.encode().slice(..record.encode().len() - HASH_BYTES);
            assert_eq!(content(&record), [&[3, 7], &content(&first)[..]].concat());
            assert_eq!(BootstrapRecord::decode(&record.encode()).as_ref(), Ok(&record));
            assert_eq!(record.layout().members.level, Level(7));
            assert_eq!(record.layout().shards, first.layout().shards);
            assert_eq!(first.layout().members, Members::default());

            let future = BootstrapRecord { level: Level(Level::NEWEST.0 + 1), ..first };
            assert!(BootstrapRecord::decode(&future.encode()).is_err());
        }
    }

    #[test]
    fn the_layout_of_one_node_and_of_three() {
        let alone = record(1, 2, 3).layout();
        assert!(alone.shards.iter().all(|row| row.replicas.len() == 1));
        assert_eq!(alone.shards.len(), 3);

        let map = record(3, 12, 3).layout();
        assert_eq!(map.shards.len(), 13);
        assert_eq!(map.shards[0].preferred_leader(), Some(NodeId(1)));
        for row in &map.shards {
            assert_eq!(row.replicas.len(), 3);
            let configuration = configuration(row);
            assert_eq!(configuration.voters.len(), 3);
            assert!(configuration.voters.is_sorted());
            assert_eq!(configuration.nodes[&row.replicas[0].replica], row.replicas[0].node);
        }
        for id in 1..=3 {
            let preferred = map.shards[1..].iter().filter(|row| row.preferred_leader() == Some(NodeId(id))).count();
            assert!((1..=5).contains(&preferred), "node {id} is the preferred leader of {preferred} of 12 shards");
        }
    }

    #[test]
    fn the_digest_leaves_out_incarnations_and_addresses_and_nothing_else() {
        let base = record(3, 12, 3);
        let mut other = base.clone();
        other.members[1].incarnation = Incarnation(999);
        other.members[1].peer_address = "elsewhere:1".into();
        assert_eq!(base.configuration_digest(), other.configuration_digest());
        assert_ne!(base.cluster_id(), other.cluster_id());
        for different in [
            record(4, 12, 3),
            record(3, 13, 3),
            record(3, 12, 2),
            BootstrapRecord { durability: Durability::Async, ..base.clone() },
        ] {
            assert_ne!(base.configuration_digest(), different.configuration_digest());
        }
        let members = base.members.iter().map(|member| (member.node, String::new())).collect();
        assert_eq!(BootstrapSettings::new(members).digest(), base.configuration_digest());
    }

    #[test]
    fn corrupt_records_are_rejected() {
        let bytes = record(3, 12, 3).encode();
        for index in 0..bytes.len() {
            let mut corrupted = bytes.to_vec();
            corrupted[index] ^= 1 << (index % 8);
            assert!(BootstrapRecord::decode(&corrupted.into()).is_err());
            assert!(BootstrapRecord::decode(&bytes.slice(..index)).is_err());
        }
        let out_of_bounds = [record(3, 0, 3), record(3, SHARDS_MAX + 1, 3), record(3, 12, 0), record(0, 12, 3)];
        assert!(out_of_bounds.iter().all(|record| BootstrapRecord::decode(&record.encode()).is_err()));
        let mut twice = record(3, 12, 3);
        twice.members[2].node = NodeId(2);
        assert!(BootstrapRecord::decode(&twice.encode()).is_err());
    }

    proptest! {
        #[test]
        #[ignore = "slow"]
        fn a_record_is_read_back_and_its_layout_is_a_whole_map(
            count in 1_u64..20, shards in 1_u32..40, replication in 1_u32..8, zones in 1_u64..5, heavy in 0_u64..20,
        ) {
            let mut record = record(count, shards, replication);
            for member in &mut record.members {
                member.zone = format!("zone-{}", member.node.0 % zones);
                member.weight = if member.node.0 == heavy { 5 } else { 1 };
            }
            prop_assert_eq!(BootstrapRecord::decode(&record.encode()).unwrap(), record.clone());
            let map = CheckedMap::new(record.layout());
            prop_assert!(map.is_ok(), "{map:?}");
            for row in &record.layout().shards[1..] {
                prop_assert_eq!(row.replicas.len() as u64, count.min(u64::from(replication)));
            }
            prop_assert_eq!(record.layout().shards[0].replicas.len() as u64, count.min(5));
        }
    }
}
