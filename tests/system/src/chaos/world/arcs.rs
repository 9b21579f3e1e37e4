//! The shards of a run with their parts of the ring, which splits change.

use std::collections::BTreeMap;

use kv_client::admin::Layout;
use kv_core::{ring, types::ShardId};

/// All shards that were seen, by the first position of their arcs. A shard keeps that position when it is split.
#[derive(Debug, Default)]
pub(crate) struct Arcs(BTreeMap<u64, ShardId>);

impl Arcs {
    /// Notes the shards of a layout, which may be an old one.
    pub(crate) fn update(&mut self, layout: &Layout) {
        self.0.extend(layout.shards.iter().filter_map(|shard| Some((*shard.arc.as_ref()?.start(), shard.shard))));
    }

    /// All shards but the meta shard.
    pub(crate) fn shards(&self) -> Vec<ShardId> {
        self.0.values().copied().collect()
    }

    /// The shard of a key. Keys that have the same one had the same one at all times before.
    pub(crate) fn shard_of(&self, key: &str) -> ShardId {
        let before = self.0.range(..=ring::position(key.as_bytes()).0).next_back();
        before.map(|(_, shard)| *shard).unwrap_or_default()
    }
}
