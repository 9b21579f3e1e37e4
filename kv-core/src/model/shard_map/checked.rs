//! A validated shard map with an index for lookups.
//!
//! Every map received from outside is converted to a [`CheckedMap`] before use. Individual rows may be replaced later.
//! A position then resolves to the row with the highest epoch, or to no row at all until a new map arrives.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{
    shard_map::{
        ADDRESS_BYTES_MAX, Arc, NodeDescription, ReplicaPlace, ShardMap, ShardRow,
        bucket_index::BucketIndex,
        changes::{MapChanges, MapHistory},
    },
    types::{Epoch, META_SHARD, MapVersion, NodeId, Position, ReplicaId, ShardId},
};

/// The error returned when a received shard map fails validation. The string describes the problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the shard map is invalid: {0}")]
pub struct MapError(pub &'static str);

/// A validated shard map with a lookup index. Construction checks that the shards' hash ranges cover the ring without
/// overlap, and that the map refers only to known ids.
#[derive(Clone, Debug)]
pub struct CheckedMap {
    map: ShardMap,
    index: MapIndex,
    history: MapHistory,
    /// The original rows of the shards whose routing information has since been updated from an error response (see
    /// `take_row`). The value is `None` if the shard map originally didn't have the shard.
    replaced: BTreeMap<ShardId, Option<ShardRow>>,
}

/// An index for looking up a shard map's rows and nodes in constant time.
#[derive(Clone, Debug)]
struct MapIndex {
    /// Indexes into the shard map's rows, sorted by the start of each shard's hash range.
    by_arc: Vec<usize>,
    /// The start of each shard's hash range, in the same order as `by_arc`.
    firsts: BucketIndex,
    shards: BucketIndex,
    nodes: BucketIndex,
}

impl CheckedMap {
    /// Validates and indexes a shard map.
    ///
    /// # Errors
    /// Fails if a node or shard is missing, duplicated or out of order, or if the arcs don't cover the ring exactly
    /// once.
    pub fn new(map: ShardMap) -> Result<Self, MapError> {
        check_nodes(&map.nodes)?;
        if !map.shards.array_windows().all(|[a, b]| a.shard < b.shard) {
            return Err(MapError("shards are not ascending by id"));
        }
        if map.shards.first().is_none_or(|row| row.shard != META_SHARD) {
            return Err(MapError("the meta shard is missing"));
        }

        let mut replicas = Vec::new();
        for row in &map.shards {
            check_row(row)?;
            if row.replicas.iter().any(|place| map.node(place.node).is_none()) {
                return Err(MapError("a replica is on an unknown node"));
            }
            replicas.extend(row.replicas.iter().map(|place| place.replica));
        }
        replicas.sort();
        if replicas.array_windows().any(|[a, b]| a == b) {
            return Err(MapError("a replica id is used twice"));
        }

        check_arcs(&map.shards)?;
        Ok(Self { index: MapIndex::new(&map), history: MapHistory::new(map.version), replaced: BTreeMap::new(), map })
    }

    /// Returns the underlying shard map.
    #[must_use]
    pub fn map(&self) -> &ShardMap {
        &self.map
    }

    /// Returns the row of the shard that owns a hash ring position. Returns `None` only if the position has no known
    /// owner, because `take_row` changed one shard's hash range and left a gap. The next full shard map closes the gap.
    #[must_use]
    pub fn row_at(&self, position: Position) -> Option<&ShardRow> {
        let row = &self.map.shards[self.index.by_arc[self.index.firsts.at_most(position.0)?]];
        row.arc.filter(|arc| arc.contains(position)).map(|_| row)
    }

    /// Returns all replicas that a shard has or may have: those in its row, and those in its placement plan.
    pub fn replicas_of(&self, shard: ShardId) -> impl Iterator<Item = &ReplicaPlace> {
        let planned = self.map.members.plans.get(&shard).into_iter();
        let planned = planned.flat_map(|plan| plan.replicas.iter().chain(&plan.others));
        self.row(shard).into_iter().flat_map(|row| &row.replicas).chain(planned)
    }

    /// Returns a shard's row, or `None` if the shard is not in the map.
    #[must_use]
    pub fn row(&self, shard: ShardId) -> Option<&ShardRow> {
        Some(&self.map.shards[self.row_index(shard)?])
    }

    /// Returns a node's description, or `None` if the node is not in the map.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeDescription> {
        Some(&self.map.nodes[self.index.nodes.find(node.0)?])
    }

    /// Updates one shard's row in the map, using a row received in an error response, if the received row is newer.
    /// Returns whether the map was updated.
    ///
    /// # Errors
    /// Fails if the row is invalid, or refers to a node that is not in the map. The caller then needs to fetch a new
    /// map.
    pub fn take_row(&mut self, row: &ShardRow) -> Result<bool, MapError> {
        check_row(row)?;
        if row.replicas.iter().any(|place| self.node(place.node).is_none()) {
            return Err(MapError("a replica is on an unknown node"));
        }
        let old = match self.map.shards.binary_search_by_key(&row.shard, |known| known.shard) {
            Ok(index) if self.map.shards[index].epoch >= row.epoch => return Ok(false),
            Ok(index) => Some(std::mem::replace(&mut self.map.shards[index], row.clone())),
            Err(index) => {
                self.map.shards.insert(index, row.clone());
                None
            }
        };

        // Only record the first replacement. `with_changes` needs the row as it was in the full map, not a row from an
        // earlier error response.
        self.replaced.entry(row.shard).or_insert(old);
        self.index = MapIndex::new(&self.map);
        Ok(true)
    }

    /// Replaces this map with `map` if that is newer. Returns whether it was replaced.
    ///
    /// # Errors
    /// Fails if the new map is invalid, as in [`CheckedMap::new`].
    pub fn take_map(&mut self, map: &ShardMap) -> Result<bool, MapError> {
        if map.version <= self.map.version {
            return Ok(false);
        }
        *self = self.followed_by(map.clone())?;
        Ok(true)
    }

    /// Validates `map` as the successor of this map and returns it, with the changes between the two added to its
    /// history.
    ///
    /// # Errors
    /// Fails if the new map is invalid, as in [`CheckedMap::new`].
    pub fn followed_by(&self, map: ShardMap) -> Result<Self, MapError> {
        let mut fresh = Self::new(map)?;
        fresh.history = self.history.after(&self.map, &fresh.map);
        // A row from an error response may be newer than a map from a lagging node, so keep it. The exception is a row
        // with a different arc, which would leave a gap or an overlap in the new map.
        for row in self.replaced.keys().filter_map(|shard| self.row(*shard)) {
            if fresh.row(row.shard).is_some_and(|other| other.arc == row.arc) {
                // If the row refers to an unknown node, it is rejected and the new map keeps its own row.
                let _ = fresh.take_row(row);
            }
        }
        Ok(fresh)
    }

    /// Returns the diff from version `since` to this shard map, or `None` if the full map must be sent instead. Only
    /// call this on servers. A client's map may contain rows patched in with `take_row`, which the diff doesn't track.
    #[must_use]
    pub fn changes_since(&self, since: MapVersion) -> Option<MapChanges> {
        self.history.changes(&self.map, since)
    }

    /// Applies a diff to this map, and returns the resulting map without validating it. Returns `None` if the diff
    /// doesn't apply, in which case the full map is needed.
    #[must_use]
    pub fn with_changes(&self, changes: &MapChanges) -> Option<ShardMap> {
        // The sender computed the diff against its own rows, so first undo any rows that came from error responses.
        let own = |row: &ShardRow| self.replaced.get(&row.shard).cloned().unwrap_or_else(|| Some(row.clone()));
        let nodes = self.map.nodes.clone();
        let shards = self.map.shards.iter().filter_map(own).collect();
        changes.applied_to(ShardMap { version: self.map.version, nodes, shards, members: self.map.members.clone() })
    }

    /// Returns the index of a shard's row in the map's list of rows.
    pub(crate) fn row_index(&self, shard: ShardId) -> Option<usize> {
        self.index.shards.find(shard.0)
    }
}

impl MapIndex {
    fn new(map: &ShardMap) -> Self {
        let arcs = newest_arcs(&map.shards);
        debug_assert!(
            arcs.is_sorted_by(|(a, _), (b, _)| a.first < b.first),
            "each position is found in one row at most"
        );
        Self {
            by_arc: arcs.iter().map(|(_, index)| *index).collect(),
            firsts: BucketIndex::new(arcs.iter().map(|(arc, _)| arc.first.0).collect()),
            shards: BucketIndex::new(map.shards.iter().map(|row| row.shard.0).collect()),
            nodes: BucketIndex::new(map.nodes.iter().map(|node| node.node.0).collect()),
        }
    }
}

fn check_nodes(nodes: &[NodeDescription]) -> Result<(), MapError> {
    if nodes.is_empty() || nodes[0].node == NodeId(0) || !nodes.array_windows().all(|[a, b]| a.node < b.node) {
        return Err(MapError("nodes are missing, or not ascending by id from 1"));
    }
    let texts = nodes.iter().flat_map(|node| [&node.peer_address, &node.client_address, &node.zone]);
    if texts.into_iter().any(|text| text.len() > ADDRESS_BYTES_MAX) {
        return Err(MapError("an address or zone is too long"));
    }
    Ok(())
}

/// Validates a single shard row, independently of the rest of the map.
fn check_row(row: &ShardRow) -> Result<(), MapError> {
    if row.arc.is_none() != (row.shard == META_SHARD) {
        return Err(MapError("a shard has no arc, or the meta shard has one"));
    }
    if row.arc.is_some_and(|arc| arc.first > arc.last) {
        return Err(MapError("an arc ends before it begins"));
    }
    if row.epoch == Epoch(0) {
        return Err(MapError("an epoch is 0"));
    }
    let nodes: BTreeSet<_> = row.replicas.iter().map(|place| place.node).collect();
    if row.replicas.is_empty() || nodes.len() != row.replicas.len() {
        return Err(MapError("a shard has no replica, or two on one node"));
    }
    if row.replicas.iter().any(|place| place.replica == ReplicaId(0)) {
        return Err(MapError("a replica id is 0"));
    }
    Ok(())
}

fn check_arcs(rows: &[ShardRow]) -> Result<(), MapError> {
    let mut arcs: Vec<_> = rows.iter().filter_map(|row| row.arc).collect();
    arcs.sort_unstable();
    let whole = arcs.first().is_some_and(|arc| arc.first == Position(0))
        && arcs.last().is_some_and(|arc| arc.last == Position(u64::MAX))
        && arcs.array_windows().all(|[a, b]| a.last.0.checked_add(1) == Some(b.first.0));
    if whole { Ok(()) } else { Err(MapError("the arcs don't cover the ring exactly once")) }
}

/// Returns the hash ranges of the shard map's rows in ascending order, each paired with the index of its row.
///
/// After a split, a stale row can overlap a newer one (with a higher epoch). The stale row is omitted if its range
/// starts inside the newer range. It is kept if only its end overlaps, because a shard retains the beginning of its
/// range when it is split.
fn newest_arcs(rows: &[ShardRow]) -> Vec<(Arc, usize)> {
    let mut arcs: Vec<_> = rows.iter().enumerate().filter_map(|(index, row)| Some((row.arc?, index))).collect();
    arcs.sort();
    if arcs.is_sorted_by(|(one, _), (next, _)| one.last < next.first) {
        return arcs;
    }

    // Rows from error responses overlap other rows. Insert the highest epoch first, so that it wins.
    arcs.sort_by_key(|(_, index)| (std::cmp::Reverse(rows[*index].epoch), *index));
    let mut kept: BTreeMap<Position, (Arc, usize)> = BTreeMap::new();
    for (arc, index) in arcs {
        if kept.range(..=arc.first).next_back().is_none_or(|(_, (other, _))| other.last < arc.first) {
            kept.insert(arc.first, (arc, index));
        }
    }
    kept.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{membership::bootstrap::BootstrapRecord, model::types::Durability};

    fn map() -> ShardMap {
        let members = (1..=3)
            .map(|id| crate::membership::bootstrap::Member {
                node: NodeId(id),
                incarnation: Default::default(),
                peer_address: String::new(),
                zone: String::new(),
                weight: 1,
            })
            .collect();
        BootstrapRecord {
            placement: Default::default(),
            level: Default::default(),
            members,
            shards: 4,
            replication: 3,
            durability: Durability::Sync,
        }
        .layout()
    }

    #[test]
    fn every_position_is_found_at_both_ends_of_its_arc() {
        let checked = CheckedMap::new(map()).unwrap();
        for row in &map().shards[1..] {
            let arc = row.arc.unwrap();
            assert_eq!(checked.row_at(arc.first), Some(row));
            assert_eq!(checked.row_at(arc.last), Some(row));
            assert_eq!(checked.row(row.shard), Some(row));
        }
        assert_eq!(checked.row(ShardId(99)), None);
        assert_eq!(checked.node(NodeId(3)).map(|node| node.node), Some(NodeId(3)));
        assert_eq!(checked.node(NodeId(4)), None);
    }

    #[test]
    fn invalid_maps_are_rejected() {
        let mut cases: Vec<(&str, ShardMap)> = Vec::new();
        let mut case = |what, change: &dyn Fn(&mut ShardMap)| {
            let mut map = map();
            change(&mut map);
            cases.push((what, map));
        };

        case("no nodes", &|map| map.nodes.clear());
        case("node order", &|map| map.nodes.reverse());
        case("node 0", &|map| map.nodes[0].node = NodeId(0));
        case("long text", &|map| map.nodes[0].zone = "z".repeat(ADDRESS_BYTES_MAX + 1));
        case("no meta shard", &|map| drop(map.shards.remove(0)));
        case("shard order", &|map| map.shards.swap(1, 2));
        case("a hole", &|map| drop(map.shards.remove(2)));
        case("the end", &|map| drop(map.shards.pop()));
        case("an overlap", &|map| map.shards[1].arc.as_mut().unwrap().last.0 += 1);
        case("no arc", &|map| map.shards[1].arc = None);
        case("meta arc", &|map| map.shards[0].arc = map.shards[1].arc);
        case("epoch 0", &|map| map.shards[1].epoch = Epoch(0));
        case("no replica", &|map| map.shards[1].replicas.clear());
        case("unknown node", &|map| map.shards[1].replicas[0].node = NodeId(9));
        case("node twice", &|map| map.shards[1].replicas[0].node = map.shards[1].replicas[1].node);
        case("replica twice", &|map| map.shards[1].replicas[0] = map.shards[2].replicas[0]);
        case("replica 0", &|map| map.shards[1].replicas[0].replica = ReplicaId(0));

        for (what, map) in cases {
            assert!(CheckedMap::new(map).is_err(), "{what}");
        }
    }

    #[test]
    fn a_fresher_row_is_taken_and_a_staler_one_is_not() {
        let mut checked = CheckedMap::new(map()).unwrap();
        let mut row = map().shards[2].clone();
        assert_eq!(checked.take_row(&row), Ok(false));
        row.epoch = Epoch(2);
        row.replicas.rotate_left(1);
        assert_eq!(checked.take_row(&row), Ok(true));
        assert_eq!(checked.row_at(row.arc.unwrap().first), Some(&row));
        assert_eq!(checked.take_row(&map().shards[2]), Ok(false));
        row.epoch = Epoch(3);
        row.replicas[0].node = NodeId(9);
        assert!(checked.take_row(&row).is_err());

        // A newer map that contains an older row does not overwrite the newer row.
        let mut newer = map();
        newer.version = MapVersion(1);
        assert_eq!(checked.take_map(&newer), Ok(true));
        assert_eq!(checked.row(ShardId(2)).unwrap().epoch, Epoch(2));
        assert_eq!(checked.take_map(&newer), Ok(false));
    }

    #[test]
    fn a_split_seen_from_one_child_leaves_no_position_in_two_rows() {
        let mut checked = CheckedMap::new(map()).unwrap();
        let parent = map().shards[2].clone();
        let arc = parent.arc.unwrap();
        let middle = arc.first.0 + (arc.last.0 - arc.first.0) / 2;
        let mut child = parent.clone();
        child.shard = ShardId(5);
        child.epoch = Epoch(2);
        child.arc = Some(Arc { first: Position(middle + 1), last: arc.last });
        for place in &mut child.replicas {
            place.replica.0 += 100;
        }

        assert_eq!(checked.take_row(&child), Ok(true));
        assert_eq!(checked.row_at(arc.last), Some(&child));
        assert_eq!(checked.row_at(arc.first), Some(&parent), "the lower half has not moved");

        let mut shortened = parent;
        shortened.epoch = Epoch(2);
        shortened.arc = Some(Arc { first: arc.first, last: Position(middle) });
        assert_eq!(checked.take_row(&shortened), Ok(true));
        assert_eq!(checked.row_at(arc.first), Some(&shortened));
        assert_eq!(checked.row_at(Position(middle)), Some(&shortened));
        assert_eq!(checked.row_at(Position(middle + 1)), Some(&child));
    }
}
