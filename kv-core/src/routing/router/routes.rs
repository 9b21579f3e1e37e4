//! A routing table from hash ring positions to the node to try first, packed for CPU cache efficiency. In a large shard
//! map, a lookup through the rows takes seven cache misses, while a lookup in this table takes two.
//!
//! Invariant: the routes always agree with the shard map and the known leaders.

use crate::model::{
    shard_map::{CheckedMap, ShardRow},
    types::{Epoch, NodeId, Position, ShardId},
};

/// The shard and node to try first for a contiguous range of hash ring positions. Two routes fit in one cache line.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(32))]
pub(super) struct Route {
    /// The last hash ring position that this route covers. Its range starts just after the previous route's last
    /// position.
    last: u64,
    pub(super) shard: ShardId,
    pub(super) epoch: Epoch,
    /// The node to try first: the shard's known leader, or else its preferred leader. 0 if no shard in the map covers
    /// this route's hash range.
    pub(super) node: NodeId,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Routes {
    routes: Vec<Route>,
    /// A lookup table that gives the starting point for a search in `routes`. The hash ring is divided into equal
    /// buckets, one for each route. Element `i` is the index of the route that covers the first position of bucket `i`.
    starts: Vec<u32>,
}

impl Routes {
    pub(super) fn new(map: &CheckedMap, leader: impl Fn(ShardId) -> Option<NodeId>) -> Self {
        // Rows updated from error hints can overlap other rows, so either end of any arc may be a route boundary.
        let arcs = map.map().shards.iter().filter_map(|row| row.arc);
        let mut lasts: Vec<_> =
            arcs.flat_map(|arc| [arc.first.0.wrapping_sub(1), arc.last.0]).chain([u64::MAX]).collect();
        lasts.sort_unstable();
        lasts.dedup();

        let route = |last| match map.row_at(Position(last)) {
            Some(row) => Route { last, shard: row.shard, epoch: row.epoch, node: first_node(row, leader(row.shard)) },
            None => Route { last, ..Route::default() },
        };
        let start = |part| lasts.partition_point(|last| bucket_of(*last, lasts.len()) < part) as u32;
        Self { starts: (0..lasts.len()).map(start).collect(), routes: lasts.into_iter().map(route).collect() }
    }

    #[inline]
    pub(super) fn at(&self, position: Position) -> Option<&Route> {
        let from = *self.starts.get(bucket_of(position.0, self.starts.len()))? as usize;
        self.routes[from..].iter().find(|route| position.0 <= route.last).filter(|route| route.node != NodeId(0))
    }

    pub(super) fn set_leader(&mut self, row: &ShardRow, leader: Option<NodeId>) {
        let Some(arc) = row.arc else { return };
        let from = self.routes.partition_point(|route| route.last < arc.first.0);
        let within = self.routes[from..].iter_mut().take_while(|route| route.last <= arc.last.0);
        within.filter(|route| route.shard == row.shard).for_each(|route| route.node = first_node(row, leader));
    }
}

fn first_node(row: &ShardRow, leader: Option<NodeId>) -> NodeId {
    leader.or(row.preferred_leader()).unwrap_or_default()
}

fn bucket_of(position: u64, parts: usize) -> usize {
    ((u128::from(position) * parts as u128) >> 64) as usize
}
