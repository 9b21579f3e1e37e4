//! Wire conversions for the shard map. Checking the map's consistency is left to kv-core.
//!
//! A node acts on every part of the map, so it rejects a map that it does not fully understand
//! ([`checked_map_from_wire`]). A client uses the map only for routing and must keep working with a newer cluster, so
//! it decodes leniently ([`map_from_wire`]).

use kv_core::{
    error::Error,
    ring::RING_VERSION,
    shard_map::{
        ADDRESS_BYTES_MAX, Arc, CheckedMap, Hosts, MapChanges, Members, NodeDescription, Plan, ReplicaPlace, ShardMap,
        ShardRow, Split, Standing,
    },
    types::{Epoch, Incarnation, MapVersion, NodeId, Position, ReplicaId, ShardId},
};

use super::values::{id_from_wire, id_to_wire, level_from_wire};
use crate::v1;

/// Encodes a complete shard map.
pub fn map_to_wire(map: &ShardMap) -> v1::ShardMap {
    let standing = |(node, standing): (&NodeId, &Standing)| v1::NodeStanding {
        node: node.0,
        standing: standing_to_wire(*standing).into(),
    };
    v1::ShardMap {
        version: map.version.0,
        nodes: map.nodes.iter().map(node_to_wire).collect(),
        shards: map.shards.iter().map(row_to_wire).collect(),
        ring_version: RING_VERSION,
        level: map.members.level.0,
        standings: map.members.standings.iter().map(standing).collect(),
        plans: map.members.plans.iter().map(plan_to_wire).collect(),
        removed: map.members.removed.iter().map(|(replica, node)| place(*replica, *node)).collect(),
        splits: map.members.splits.iter().map(split_to_wire).collect(),
        base: None,
        awaits_acceptance: map.members.awaits_acceptance,
        hosts: map.members.hosts.0.iter().map(|(node, host)| v1::HostMember { node: node.0, host: host.0 }).collect(),
    }
}

/// Encodes an incremental shard map update, along with the base version that it applies to.
pub fn map_changes_to_wire(changes: &MapChanges) -> v1::ShardMap {
    let base = v1::MapBase { since: changes.since.0, nodes_hash: changes.nodes_hash };
    v1::ShardMap { base: Some(base), ..map_to_wire(&changes.changed) }
}

/// Encodes the changes to the shard map since version `since`. Falls back to the complete map if those changes are
/// unavailable or `since` is 0.
pub fn map_to_wire_since(map: &CheckedMap, since: MapVersion) -> v1::ShardMap {
    map.changes_since(since).map_or_else(|| map_to_wire(map.map()), |changes| map_changes_to_wire(&changes))
}

/// Decodes a shard map leniently, for use by clients. A node whose membership state is unknown to this version is
/// treated as active, and a malformed data directory id (incarnation) decodes as 0.
pub fn map_from_wire(map: v1::ShardMap) -> ShardMap {
    let standing = |told: v1::NodeStanding| Some((NodeId(told.node), standing_from_wire(told.standing).ok()?));
    ShardMap {
        version: MapVersion(map.version),
        nodes: map.nodes.into_iter().map(node_from_wire).collect(),
        shards: map.shards.into_iter().map(row_from_wire).collect(),
        members: Members {
            level: level_from_wire(map.level),
            standings: map.standings.into_iter().filter_map(standing).collect(),
            plans: map.plans.into_iter().map(plan_from_wire).collect(),
            removed: map.removed.iter().map(|place| (ReplicaId(place.replica), NodeId(place.node))).collect(),
            splits: map.splits.into_iter().map(split_from_wire).collect(),
            awaits_acceptance: map.awaits_acceptance,
            hosts: Hosts(map.hosts.iter().map(|member| (NodeId(member.node), NodeId(member.host))).collect()),
        },
    }
}

/// Decodes a shard map strictly. Fails if any part of the map is malformed or unknown to this version.
pub fn checked_map_from_wire(map: v1::ShardMap) -> Result<ShardMap, Error> {
    if map.ring_version != RING_VERSION {
        return Err(Error::invalid(format!(
            "a map of ring version {}; this node knows {RING_VERSION}",
            map.ring_version
        )));
    }
    map.nodes.iter().try_for_each(check_node)?;
    if map.shards.iter().filter_map(|row| row.arc).any(|arc| arc.first > arc.last) {
        return Err(Error::invalid("an arc that ends before it begins"));
    }
    map.standings.iter().try_for_each(|told| standing_from_wire(told.standing).map(drop))?;
    Ok(map_from_wire(map))
}

/// Encodes a node's description: its id, incarnation, addresses, zone and weight.
pub fn node_to_wire(node: &NodeDescription) -> v1::Node {
    v1::Node {
        node: node.node.0,
        incarnation: id_to_wire(node.incarnation.0),
        peer_address: node.peer_address.clone(),
        client_address: node.client_address.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
    }
}

/// Decodes a node's description. Fails if an address or the zone is too long, or the incarnation is malformed.
pub fn checked_node_from_wire(node: v1::Node) -> Result<NodeDescription, Error> {
    check_node(&node).map(|()| node_from_wire(node))
}

fn check_node(node: &v1::Node) -> Result<(), Error> {
    for text in [&node.peer_address, &node.client_address, &node.zone] {
        if text.len() > ADDRESS_BYTES_MAX {
            return Err(Error::invalid(format!("an address or zone of {} bytes", text.len())));
        }
    }
    id_from_wire(&node.incarnation, "an incarnation").map(drop)
}

fn node_from_wire(node: v1::Node) -> NodeDescription {
    NodeDescription {
        node: NodeId(node.node),
        incarnation: Incarnation(id_from_wire(&node.incarnation, "an incarnation").unwrap_or_default()),
        peer_address: node.peer_address,
        client_address: node.client_address,
        zone: node.zone,
        weight: node.weight,
    }
}

pub(super) fn row_to_wire(row: &ShardRow) -> v1::ShardRow {
    v1::ShardRow {
        shard: row.shard.0,
        arc: row.arc.map(arc_to_wire),
        epoch: row.epoch.0,
        replicas: row.replicas.iter().map(|place| place_to_wire(*place)).collect(),
    }
}

pub(super) fn row_from_wire(row: v1::ShardRow) -> ShardRow {
    ShardRow {
        shard: ShardId(row.shard),
        arc: row.arc.map(arc_from_wire),
        epoch: Epoch(row.epoch),
        replicas: row.replicas.into_iter().map(place_from_wire).collect(),
    }
}

/// Encodes a member's state, such as active or draining.
pub fn standing_to_wire(standing: Standing) -> v1::Standing {
    match standing {
        Standing::Active => v1::Standing::Active,
        Standing::Draining => v1::Standing::Draining,
        Standing::Dead => v1::Standing::Dead,
        Standing::Leaving => v1::Standing::Leaving,
        Standing::Removed => v1::Standing::Removed,
        Standing::Filling => v1::Standing::Filling,
    }
}

/// Decodes a member's state, such as active or draining. Fails if this version does not recognize the value.
pub fn standing_from_wire(standing: i32) -> Result<Standing, Error> {
    Ok(match v1::Standing::try_from(standing) {
        Ok(v1::Standing::Active) => Standing::Active,
        Ok(v1::Standing::Draining) => Standing::Draining,
        Ok(v1::Standing::Dead) => Standing::Dead,
        Ok(v1::Standing::Leaving) => Standing::Leaving,
        Ok(v1::Standing::Removed) => Standing::Removed,
        Ok(v1::Standing::Filling) => Standing::Filling,
        Err(_) => return Err(Error::invalid("a member state that this version does not know")),
    })
}

fn plan_to_wire((shard, plan): (&ShardId, &Plan)) -> v1::ReplicaPlan {
    v1::ReplicaPlan {
        shard: shard.0,
        number: plan.number.0,
        replicas: plan.replicas.iter().map(|place| place_to_wire(*place)).collect(),
        others: plan.others.iter().map(|place| place_to_wire(*place)).collect(),
    }
}

fn plan_from_wire(plan: v1::ReplicaPlan) -> (ShardId, Plan) {
    let places = |places: Vec<v1::ReplicaPlace>| places.into_iter().map(place_from_wire).collect();
    let replicas = places(plan.replicas);
    let others = places(plan.others);
    (ShardId(plan.shard), Plan { number: MapVersion(plan.number), replicas, others })
}

fn split_to_wire((shard, split): (&ShardId, &Split)) -> v1::ShardSplit {
    v1::ShardSplit {
        shard: shard.0,
        new_shard: split.child.0,
        cut: split.cut.0,
        epoch: split.epoch.0,
        replicas: split.replicas.iter().map(|place| place_to_wire(*place)).collect(),
        ready: split.ready.iter().map(|node| node.0).collect(),
    }
}

fn split_from_wire(split: v1::ShardSplit) -> (ShardId, Split) {
    let replicas = split.replicas.into_iter().map(place_from_wire).collect();
    let child = ShardId(split.new_shard);
    let cut = Position(split.cut);
    let epoch = Epoch(split.epoch);
    let ready = split.ready.into_iter().map(NodeId).collect();
    (ShardId(split.shard), Split { child, cut, epoch, replicas, ready })
}

/// Encodes an arc, an inclusive range of hash ring positions.
pub fn arc_to_wire(arc: Arc) -> v1::Arc {
    v1::Arc { first: arc.first.0, last: arc.last.0 }
}

/// Decodes an arc (a hash ring range) without checking that its bounds are in order.
pub fn arc_from_wire(arc: v1::Arc) -> Arc {
    Arc { first: Position(arc.first), last: Position(arc.last) }
}

fn place(replica: ReplicaId, node: NodeId) -> v1::ReplicaPlace {
    place_to_wire(ReplicaPlace { replica, node })
}

/// Encodes a replica's placement: its id and the node that hosts it.
pub fn place_to_wire(place: ReplicaPlace) -> v1::ReplicaPlace {
    v1::ReplicaPlace { replica: place.replica.0, node: place.node.0 }
}

/// Decodes a replica's placement: its id and the node that hosts it.
pub fn place_from_wire(place: v1::ReplicaPlace) -> ReplicaPlace {
    ReplicaPlace { replica: ReplicaId(place.replica), node: NodeId(place.node) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::{
        bootstrap::{BootstrapRecord, Member},
        types::Durability,
    };

    #[test]
    fn a_map_is_decoded_to_what_was_encoded() {
        let members = [1, 2].map(|id| Member {
            node: NodeId(id),
            incarnation: Incarnation(u128::MAX - u128::from(id)),
            peer_address: format!("host-{id}:7201"),
            zone: "z".to_owned(),
            weight: 2,
        });
        let record = BootstrapRecord {
            placement: Default::default(),
            level: Default::default(),
            members: members.into(),
            shards: 4,
            replication: 2,
            durability: Durability::Sync,
        };

        let map = record.layout();
        assert_eq!(checked_map_from_wire(map_to_wire(&map)).unwrap(), map);

        let wire = || map_to_wire(&map);
        assert!(checked_map_from_wire(v1::ShardMap { ring_version: 9, ..wire() }).is_err());
        let mut short = wire();
        short.nodes[0].incarnation.truncate(3);
        assert!(checked_map_from_wire(short).is_err());
        let newer = v1::ShardMap { standings: vec![v1::NodeStanding { node: 1, standing: 99 }], ..wire() };
        assert!(checked_map_from_wire(newer.clone()).is_err());
        assert_eq!(map_from_wire(newer), map, "a client takes a standing that it does not know for active");
    }
}
