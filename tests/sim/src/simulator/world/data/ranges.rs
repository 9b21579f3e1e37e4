//! Adds range requirements to transactions, as if their clients had scanned the ranges. All choices come from a separate
//! random stream.

use kv_core::{command::Transaction, range::KeyRange, ring};
use kv_judge::history::Moment;

use super::{KEYS, key};
use crate::simulator::world::World;

impl World {
    /// Gives a third of the transactions one to three ranges, in runs that have range locks and cross-shard
    /// transactions. Most ranges are around one of the transaction's own keys, and some are out of date.
    pub(super) fn add_ranges(&mut self, transaction: &mut Transaction) {
        let Some(mut rng) = self.data.ranges_rng.take() else { return };
        self.take_effects();
        let has_key_in = |tag: &usize| {
            transaction.keys().any(|used| ring::hash_tag(used.as_bytes()) == ring::hash_tag(key(*tag, 0).as_bytes()))
        };
        let own_tags: Vec<_> = (0..KEYS.0).filter(has_key_in).collect();

        for _ in 0..[0, 0, 0, 0, 0, 0, 1, 1, 3][rng.usize(..9)] {
            let tag =
                rng.choice(&own_tags).copied().filter(|_| rng.u32(..3) > 0).unwrap_or_else(|| rng.usize(..KEYS.0));
            let first = rng.usize(..KEYS.1);
            let bound = |number| key(tag, number).as_bytes().clone();
            let range = match rng.bool() {
                true => KeyRange::prefix(format!("{{t{tag}}}").as_bytes()),
                false => KeyRange { from: bound(first), to: Some(bound(rng.usize(first..=KEYS.1))) },
            };

            let versions = self.data.cross_shard.versions().within(&range);
            let last_change: Option<Moment> = versions.filter_map(|(_, all)| Some(all.last()?.at)).max();
            let at = last_change.filter(|_| rng.u32(..8) == 0).unwrap_or_else(|| self.observer.own_moment());
            transaction.ranges.push(self.data.cross_shard.scan(range, at));
        }
        self.data.ranges_rng = Some(rng);
    }
}
