//! The part that all filters of a node have in common: their limit of memory, their seed and their metrics.

use std::{
    hash::{BuildHasher, RandomState},
    sync::atomic::{AtomicUsize, Ordering},
};

use prometheus::{Gauge, IntCounter};

use crate::telemetry::metrics::{Metrics, unlisted_counter, unlisted_gauge};

/// Default limit of the filters in bytes, for the whole node: enough for about 14 million keys. Keys beyond it have no
/// filter, and the engine is asked for them.
pub(crate) const INDEX_FILTER_BYTES: usize = 24 * 1024 * 1024;

/// The memory, the seed and the metrics of a node's filters.
pub(crate) struct FilterShare {
    bytes_max: usize,
    pub(super) bytes: AtomicUsize,
    /// Drawn at each start, so that nobody can choose keys that are false positives, and replicas have different ones.
    pub(super) seed: u128,
    pub(super) skipped: IntCounter,
    pub(super) false_positives: IntCounter,
    held: Gauge,
}

impl FilterShare {
    /// A share of so many bytes, without metrics.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes: AtomicUsize::new(0),
            seed: RandomState::new().hash_one(0).into(),
            skipped: unlisted_counter(),
            false_positives: unlisted_counter(),
            held: unlisted_gauge(),
        }
    }

    /// The same with metrics.
    pub(crate) fn with_metrics(self, metrics: &Metrics) -> Self {
        let skipped = "Lookups of absent keys that a Bloom filter answered without the key index's engine.";
        let false_positives = "Lookups of absent keys that a Bloom filter passed on to the engine.";
        Self {
            skipped: metrics.own_counter("kv_index_filter_skipped_total", skipped),
            false_positives: metrics.own_counter("kv_index_filter_false_positives_total", false_positives),
            held: metrics.own_gauge("kv_index_filter_bytes", "Memory of the key index's Bloom filters."),
            ..self
        }
    }

    /// Counts so many bytes, if there is room for them.
    pub(super) fn take(&self, bytes: usize) -> bool {
        let more = |held: usize| Some(held + bytes).filter(|held| *held <= self.bytes_max);
        let taken = self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
        taken.inspect(|before| self.held.set((before + bytes) as f64)).is_ok()
    }

    pub(super) fn give_back(&self, bytes: usize) {
        let before = self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.held.set((before - bytes) as f64);
    }
}
