//! Converts the map of the cluster. A received map is only converted here; the core checks whether it is valid.

use kv_core::{
    error::Error,
    planner::{DiskUsage, ShardSize},
    ring::RING_VERSION,
    shard_map::{
        ADDRESS_BYTES_MAX, Arc, CheckedMap, MapChanges, Members, NodeDescription, Plan, ReplicaPlace, ShardMap,
        ShardRow, Split, Standing,
    },
    types::{Durability, Epoch, Incarnation, MapVersion, NodeId, Position, ReplicaId, ShardId},
};
use kv_proto::v1;

use super::{id_from_wire, id_to_wire, level_from_wire};

/// Encodes a map.
pub(crate) fn map_to_wire(map: &ShardMap) -> v1::ShardMap {
    v1::ShardMap {
        version: map.version.0,
        nodes: map.nodes.iter().map(node_to_wire).collect(),
        shards: map.shards.iter().map(row_to_wire).collect(),
        ring_version: RING_VERSION,
        level: map.members.level.0,
        standings: map.members.standings.iter().map(standing_to_wire).collect(),
        plans: map.members.plans.iter().map(plan_to_wire).collect(),
        removed: map.members.removed.iter().map(|(replica, node)| place(*replica, *node)).collect(),
        splits: map.members.splits.iter().map(split_to_wire).collect(),
        base: None,
        awaits_acceptance: map.members.awaits_acceptance,
    }
}

/// Encodes the changes of a map.
pub(super) fn changes_to_wire(changes: &MapChanges) -> v1::ShardMap {
    let base = v1::MapBase { since: changes.since.0, nodes_hash: changes.nodes_hash };
    v1::ShardMap { base: Some(base), ..map_to_wire(&changes.changed) }
}

/// Encodes the changes of a map since a version. If they are not known, or the version is 0, encodes the whole map.
pub(crate) fn map_to_wire_since(map: &CheckedMap, since: MapVersion) -> v1::ShardMap {
    map.changes_since(since).map_or_else(|| map_to_wire(map.map()), |changes| changes_to_wire(&changes))
}

fn place(replica: ReplicaId, node: NodeId) -> v1::ReplicaPlace {
    place_to_wire(ReplicaPlace { replica, node })
}

fn standing_to_wire((node, standing): (&NodeId, &Standing)) -> v1::NodeStanding {
    let standing = match standing {
        Standing::Active => v1::Standing::Active,
        Standing::Draining => v1::Standing::Draining,
        Standing::Dead => v1::Standing::Dead,
        Standing::Leaving => v1::Standing::Leaving,
        Standing::Removed => v1::Standing::Removed,
        Standing::Filling => v1::Standing::Filling,
    };
    v1::NodeStanding { node: node.0, standing: standing.into() }
}

/// Decodes a standing.
pub(crate) fn standing_from_wire(standing: i32) -> Result<Standing, Error> {
    Ok(match v1::Standing::try_from(standing) {
        Ok(v1::Standing::Active) => Standing::Active,
        Ok(v1::Standing::Draining) => Standing::Draining,
        Ok(v1::Standing::Dead) => Standing::Dead,
        Ok(v1::Standing::Leaving) => Standing::Leaving,
        Ok(v1::Standing::Removed) => Standing::Removed,
        Ok(v1::Standing::Filling) => Standing::Filling,
        Err(_) => return Err(Error::invalid("a standing that this version does not know")),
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
    let (child, cut, epoch) = (ShardId(split.new_shard), Position(split.cut), Epoch(split.epoch));
    let ready = split.ready.into_iter().map(NodeId).collect();
    (ShardId(split.shard), Split { child, cut, epoch, replicas, ready })
}

fn members_from_wire(
    level: u32,
    standings: &[v1::NodeStanding],
    plans: Vec<v1::ReplicaPlan>,
    removed: &[v1::ReplicaPlace],
    splits: Vec<v1::ShardSplit>,
    awaits_acceptance: bool,
) -> Result<Members, Error> {
    let standing = |told: &v1::NodeStanding| Ok((NodeId(told.node), standing_from_wire(told.standing)?));
    let places = |places: Vec<v1::ReplicaPlace>| places.into_iter().map(place_from_wire).collect();
    let plan = |plan: v1::ReplicaPlan| {
        let (replicas, others) = (places(plan.replicas), places(plan.others));
        (ShardId(plan.shard), Plan { number: MapVersion(plan.number), replicas, others })
    };
    Ok(Members {
        level: level_from_wire(level),
        standings: standings.iter().map(standing).collect::<Result<_, Error>>()?,
        plans: plans.into_iter().map(plan).collect(),
        removed: removed.iter().map(|place| (ReplicaId(place.replica), NodeId(place.node))).collect(),
        splits: splits.into_iter().map(split_from_wire).collect(),
        awaits_acceptance,
    })
}

/// Decodes a map.
pub(crate) fn map_from_wire(map: v1::ShardMap) -> Result<ShardMap, Error> {
    if map.ring_version != RING_VERSION {
        return Err(Error::invalid(format!(
            "a map of ring version {}; this node knows {RING_VERSION}",
            map.ring_version
        )));
    }
    Ok(ShardMap {
        version: MapVersion(map.version),
        nodes: map.nodes.into_iter().map(node_from_wire).collect::<Result<_, _>>()?,
        shards: map.shards.into_iter().map(row_from_wire).collect::<Result<_, _>>()?,
        members: members_from_wire(
            map.level,
            &map.standings,
            map.plans,
            &map.removed,
            map.splits,
            map.awaits_acceptance,
        )?,
    })
}

pub(super) fn node_to_wire(node: &NodeDescription) -> v1::Node {
    v1::Node {
        node: node.node.0,
        incarnation: id_to_wire(node.incarnation.0),
        peer_address: node.peer_address.clone(),
        client_address: node.client_address.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
    }
}

pub(super) fn node_from_wire(node: v1::Node) -> Result<NodeDescription, Error> {
    for text in [&node.peer_address, &node.client_address, &node.zone] {
        if text.len() > ADDRESS_BYTES_MAX {
            return Err(Error::invalid(format!("an address or zone of {} bytes", text.len())));
        }
    }
    Ok(NodeDescription {
        node: NodeId(node.node),
        incarnation: Incarnation(id_from_wire(&node.incarnation, "an incarnation")?),
        peer_address: node.peer_address,
        client_address: node.client_address,
        zone: node.zone,
        weight: node.weight,
    })
}

pub(super) fn row_to_wire(row: &ShardRow) -> v1::ShardRow {
    v1::ShardRow {
        shard: row.shard.0,
        arc: row.arc.map(arc_to_wire),
        epoch: row.epoch.0,
        replicas: row.replicas.iter().map(|place| place_to_wire(*place)).collect(),
    }
}

pub(super) fn row_from_wire(row: v1::ShardRow) -> Result<ShardRow, Error> {
    let arc = row.arc.map(arc_from_wire);
    if arc.is_some_and(|arc| arc.first > arc.last) {
        return Err(Error::invalid("an arc that ends before it begins"));
    }
    Ok(ShardRow {
        shard: ShardId(row.shard),
        arc,
        epoch: Epoch(row.epoch),
        replicas: row.replicas.into_iter().map(place_from_wire).collect(),
    })
}

pub(super) fn arc_to_wire(arc: Arc) -> v1::Arc {
    v1::Arc { first: arc.first.0, last: arc.last.0 }
}

pub(super) fn arc_from_wire(arc: v1::Arc) -> Arc {
    Arc { first: Position(arc.first), last: Position(arc.last) }
}

pub(super) fn usage_to_wire(usage: DiskUsage) -> v1::DiskUsage {
    let size = |(shard, size): (ShardId, ShardSize)| v1::ShardSize {
        shard: shard.0,
        data_bytes: size.bytes,
        arc: size.arc.map(arc_to_wire),
    };
    v1::DiskUsage { room_bytes: usage.room_bytes, shards: usage.shards.into_iter().map(size).collect() }
}

pub(super) fn usage_from_wire(usage: v1::DiskUsage) -> DiskUsage {
    let size = |size: v1::ShardSize| {
        (ShardId(size.shard), ShardSize { bytes: size.data_bytes, arc: size.arc.map(arc_from_wire) })
    };
    DiskUsage { room_bytes: usage.room_bytes, shards: usage.shards.into_iter().map(size).collect() }
}

pub(super) fn place_to_wire(place: ReplicaPlace) -> v1::ReplicaPlace {
    v1::ReplicaPlace { replica: place.replica.0, node: place.node.0 }
}

pub(super) fn place_from_wire(place: v1::ReplicaPlace) -> ReplicaPlace {
    ReplicaPlace { replica: ReplicaId(place.replica), node: NodeId(place.node) }
}

/// Encodes a durability.
pub(crate) fn durability_to_wire(durability: Durability) -> v1::Durability {
    match durability {
        Durability::Sync => v1::Durability::Sync,
        Durability::Async => v1::Durability::Async,
    }
}

/// Decodes a durability; `None` means the cluster's default.
pub(super) fn durability_from_wire(durability: i32) -> Result<Option<Durability>, Error> {
    match v1::Durability::try_from(durability) {
        Ok(v1::Durability::Unspecified) => Ok(None),
        Ok(v1::Durability::Sync) => Ok(Some(Durability::Sync)),
        Ok(v1::Durability::Async) => Ok(Some(Durability::Async)),
        Err(_) => Err(Error::invalid(format!("durability {durability} is not known; it is 0, 1 (sync) or 2 (async)"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::founding::{FoundingRecord, Member};

    #[test]
    fn a_map_is_decoded_to_what_was_encoded() {
        let members = [1, 2].map(|id| Member {
            node: NodeId(id),
            incarnation: Incarnation(u128::MAX - u128::from(id)),
            peer_address: format!("host-{id}:7201"),
            zone: "z".to_owned(),
            weight: 2,
        });
        let record = FoundingRecord {
            placement: Default::default(),
            members: members.into(),
            shards: 4,
            replication: 2,
            durability: Durability::Sync,
        };
        let map = record.layout();
        assert_eq!(map_from_wire(map_to_wire(&map)).unwrap(), map);
        let wire = || map_to_wire(&map);
        assert!(map_from_wire(v1::ShardMap { ring_version: 9, ..wire() }).is_err());
        let mut short = wire();
        short.nodes[0].incarnation.truncate(3);
        assert!(map_from_wire(short).is_err());
    }
}
