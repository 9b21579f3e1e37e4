//! Tracks which arc of the hash ring each shard owns, as shards are split during a run.

use std::collections::BTreeMap;

use kv_client::admin::Layout;
use kv_core::{ring, types::ShardId};

/// All shards seen so far, keyed by the start of their range on the hash ring. When a shard is split, its range keeps
/// the same start.
#[derive(Debug, Default)]
pub(crate) struct Arcs(BTreeMap<u64, ShardId>);

impl Arcs {
    /// Records the shards in `layout`. It is safe to pass a stale layout.
    pub(crate) fn update(&mut self, layout: &Layout) {
        self.0.extend(layout.shards.iter().filter_map(|shard| Some((*shard.arc.as_ref()?.start(), shard.shard))));
    }

    /// Returns all known shards, except the meta shard.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.0.values().copied().collect()
    }

    /// Returns the shard that owns `key`. Shards are never merged, so keys that share a shard now have always shared
    /// one.
    pub(crate) fn shard_of(&self, key: &str) -> ShardId {
        let before = self.0.range(..=ring::position(key.as_bytes()).0).next_back();
        before.map(|(_, shard)| *shard).unwrap_or_default()
    }
}
