//! Tracks which arc of the hash ring each shard owns, as shards are split during a run.

use std::collections::BTreeMap;

use kv_client::admin::Layout;
use kv_core::{
    ring,
    types::{Position, ShardId},
};

/// The shards seen so far, and which of them the run leaves idle.
#[derive(Debug, Default)]
pub(crate) struct Arcs {
    /// The shards, keyed by the start of their range on the hash ring. When a shard is split, its range keeps the same
    /// start.
    shards: BTreeMap<u64, ShardId>,
    /// The ring position at which the idle shards begin, if there are any. They extend to the end of the ring.
    idle_from: Option<u64>,
}

impl Arcs {
    /// Records the shards in `layout`. It is safe to pass a stale layout.
    pub(crate) fn update(&mut self, layout: &Layout) {
        self.shards.extend(layout.shards.iter().filter_map(|shard| Some((*shard.arc.as_ref()?.start(), shard.shard))));
    }

    /// Returns all known shards, except the meta shard.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.shards.values().copied().collect()
    }

    /// Marks the last third of the shards as idle, rounded down, along with any that are later split off from them.
    /// Returns the ring position at which they begin, or `None` if there are fewer than three shards.
    pub(crate) fn choose_idle(&mut self) -> Option<Position> {
        let busy = self.shards.len() - self.shards.len() / 3;
        self.idle_from = self.shards.keys().nth(busy).copied();
        self.idle_from.map(Position)
    }

    /// Returns whether the workloads and the nemeses' probe writes leave `shard` idle.
    pub(crate) fn is_idle(&self, shard: ShardId) -> bool {
        self.idle_from.is_some_and(|from| self.shards.range(from..).any(|(_, idle)| *idle == shard))
    }

    /// Returns the shard that owns `key`. Shards are never merged, so keys that share a shard now have always shared
    /// one.
    pub(crate) fn shard_of(&self, key: &str) -> ShardId {
        let before = self.shards.range(..=ring::position(key.as_bytes()).0).next_back();
        before.map_or_default(|(_, shard)| *shard)
    }
}
