//! The first choice for each position, packed for the processor's caches. In a large map a lookup by rows waits for memory
//! seven times, and one here twice.
//!
//! Invariant: a route says what the map and the known leaders say.

use crate::model::{
    shard_map::{CheckedMap, ShardRow},
    types::{Epoch, NodeId, Position, ShardId},
};

/// Where the operations of some positions go first. Two fill a cache line.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(32))]
pub(super) struct Route {
    /// It begins behind the route before it.
    last: u64,
    pub(super) shard: ShardId,
    pub(super) epoch: Epoch,
    /// The known leader, or else the preferred one; 0 where the map has a gap.
    pub(super) node: NodeId,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Routes {
    routes: Vec<Route>,
    /// For each of as many equal parts of the ring as there are routes: the route of its first position.
    starts: Vec<u32>,
}

impl Routes {
    pub(super) fn new(map: &CheckedMap, leader: impl Fn(ShardId) -> Option<NodeId>) -> Self {
        // Rows from refusals can overlap others, so any end of an arc may be that of a route.
        let arcs = map.map().shards.iter().filter_map(|row| row.arc);
        let mut lasts: Vec<_> =
            arcs.flat_map(|arc| [arc.first.0.wrapping_sub(1), arc.last.0]).chain([u64::MAX]).collect();
        lasts.sort_unstable();
        lasts.dedup();

        let route = |last| match map.row_at(Position(last)) {
            Some(row) => Route { last, shard: row.shard, epoch: row.epoch, node: choice(row, leader(row.shard)) },
            None => Route { last, ..Route::default() },
        };
        let start = |part| lasts.partition_point(|last| part_of(*last, lasts.len()) < part) as u32;
        Self { starts: (0..lasts.len()).map(start).collect(), routes: lasts.into_iter().map(route).collect() }
    }

    #[inline]
    pub(super) fn at(&self, position: Position) -> Option<&Route> {
        let from = *self.starts.get(part_of(position.0, self.starts.len()))? as usize;
        self.routes[from..].iter().find(|route| position.0 <= route.last).filter(|route| route.node != NodeId(0))
    }

    pub(super) fn set_leader(&mut self, row: &ShardRow, leader: Option<NodeId>) {
        let Some(arc) = row.arc else { return };
        let from = self.routes.partition_point(|route| route.last < arc.first.0);
        let within = self.routes[from..].iter_mut().take_while(|route| route.last <= arc.last.0);
        within.filter(|route| route.shard == row.shard).for_each(|route| route.node = choice(row, leader));
    }
}

fn choice(row: &ShardRow, leader: Option<NodeId>) -> NodeId {
    leader.or(row.preferred_leader()).unwrap_or_default()
}

fn part_of(position: u64, parts: usize) -> usize {
    ((u128::from(position) * parts as u128) >> 64) as usize
}
