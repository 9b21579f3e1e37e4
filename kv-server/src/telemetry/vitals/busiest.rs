//! Finds the busiest shards and key prefixes by sampling requests.
//!
//! At the start of a window, every request is sampled. The gap between samples then grows to an average of 128
//! requests, and each sample is weighted by its gap. The gaps are random, so that a periodic access pattern can't hide
//! a key.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_core::{io::Operation, types::ShardId};
use kv_proto::v1;

const WINDOW: Duration = Duration::from_millis(4_900);
const GAP_MAX: u32 = 256;
/// Maximum number of key prefixes to track. When the limit is reached, the less frequent half is evicted.
const PREFIXES_MAX: usize = 512;
const PREFIX_BYTES_MAX: usize = 32;
/// Number of busiest shards, and of busiest prefixes, that are reported.
const REPORTED_MAX: usize = 10;

#[derive(Default)]
pub(super) struct HotspotSampler {
    window_start: Option<Instant>,
    samples: u32,
    /// Number of requests to skip before the next one is sampled for hotspot detection.
    gap: u32,
    shards: BTreeMap<ShardId, u64>,
    prefixes: BTreeMap<Vec<u8>, u64>,
    /// The results of the last complete sampling window: the busiest shards, the busiest key prefixes, and the total
    /// operations per second.
    last_window: (Vec<v1::Busy>, Vec<v1::Busy>, f64),
}

/// Returns the first key of a point operation or transaction, or `None` for other operations.
pub(super) fn key_of(operation: &Operation) -> Option<&[u8]> {
    match operation {
        Operation::Get { key, .. } | Operation::GetTtl { key, .. } => Some(key.as_bytes()),
        Operation::Write { write, .. } => Some(write.key.as_bytes()),
        Operation::Transact(transaction) => transaction.keys().next().map(|key| &key.as_bytes()[..]),
        _ => None,
    }
}

impl HotspotSampler {
    /// Records a sampled request, and returns the number of requests to skip before the next sample.
    pub(super) fn sample(&mut self, shard: ShardId, key: Option<&[u8]>) -> u32 {
        if let Some(key) = key.map(|key| &key[..key.len().min(PREFIX_BYTES_MAX)]) {
            if self.prefixes.len() == PREFIXES_MAX {
                self.prefixes = take_top(&mut self.prefixes, PREFIXES_MAX / 2).collect();
            }
            let prefix = key.split_inclusive(|byte| b"/:".contains(byte)).next().unwrap_or(key);
            *self.prefixes.entry(prefix.to_vec()).or_default() += u64::from(self.gap) + 1;
            *self.shards.entry(shard).or_default() += u64::from(self.gap) + 1;
        }
        self.samples = self.samples.saturating_add(1);
        self.gap = fastrand::u32(..=(self.samples / 16).min(GAP_MAX));
        self.gap
    }

    /// Finishes the current sampling window and starts a new one, if the window has elapsed.
    pub(super) fn roll(&mut self, now: Instant) {
        let lasted = now - *self.window_start.get_or_insert(now);
        if lasted < WINDOW {
            return;
        }
        let rate = |count: u64| count as f64 / lasted.as_secs_f64();
        let busy = |shard, prefix, count| v1::Busy { shard, prefix, per_second: rate(count) };
        let all = rate(self.shards.values().sum());
        let shards = take_top(&mut self.shards, REPORTED_MAX).map(|(shard, count)| busy(shard.0, Bytes::new(), count));
        let prefixes = take_top(&mut self.prefixes, REPORTED_MAX).map(|(prefix, count)| busy(0, prefix.into(), count));
        self.last_window = (shards.collect(), prefixes.collect(), all);
        self.window_start = Some(now);
        self.samples = 0;
    }

    pub(super) fn fill(&self, vitals: &mut v1::Vitals) {
        (vitals.shards, vitals.prefixes, vitals.operations_per_second) = self.last_window.clone();
    }
}

/// Clears `counts`, and returns its `most` highest entries in descending order.
fn take_top<K>(counts: &mut BTreeMap<K, u64>, most: usize) -> impl Iterator<Item = (K, u64)> + use<K> {
    let mut all = Vec::from_iter(std::mem::take(counts));
    all.sort_by_key(|(_, count)| Reverse(*count));
    all.into_iter().take(most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hot_prefix_is_found_among_a_million_others_from_a_small_sample() {
        fastrand::seed(1);
        let mut busiest = HotspotSampler::default();
        let began = Instant::now();
        let mut request = 0;
        busiest.roll(began);
        while request < 1_000_000 {
            let (shard, key) = if request % 4 == 0 { (7, format!("hot/{request}")) } else { (8, request.to_string()) };
            request += 1 + busiest.sample(ShardId(shard), Some(key.as_bytes()));
            assert!(busiest.prefixes.len() <= PREFIXES_MAX);
            assert!(busiest.samples < 11_000);
        }
        busiest.roll(began + Duration::from_secs(10));
        let (shards, prefixes, all) = &busiest.last_window;
        assert_eq!((shards[1].shard, &prefixes[0].prefix[..]), (7, &b"hot/"[..]));
        assert!((prefixes[0].per_second - 25_000.0).abs() < 2_000.0);
        assert!((all - 100_000.0).abs() < 100.0);
    }
}
