//! Metrics for the key index.

use prometheus::{Gauge, IntCounter};

pub(super) struct IndexMetrics {
    pub(super) stored: Gauge,
    pub(super) logical: Gauge,
    pub(super) memory: Gauge,
    pub(super) filter_memory: Gauge,
    pub(super) skipped: IntCounter,
    pub(super) false_positives: IntCounter,
    pub(super) reads: IntCounter,
    pub(super) fetches: IntCounter,
    pub(super) read_bytes: IntCounter,
    pub(super) rows: Gauge,
    pub(super) rows_max: Gauge,
    pub(super) row_hits: IntCounter,
}

impl IndexMetrics {
    /// Creates the metrics by calling `counter` or `gauge` with each metric's name and description.
    pub(super) fn new(
        counter: impl Fn(&'static str, &'static str) -> IntCounter,
        gauge: impl Fn(&'static str, &'static str) -> Gauge,
    ) -> Self {
        Self {
            stored: gauge("kv_checkpoint_stored_bytes", "Size of the checkpoint files in use."),
            logical: gauge("kv_checkpoint_logical_bytes", "Uncompressed size of the checkpoint files in use."),
            memory: gauge("kv_index_files_bytes", "Memory used by checkpoint file indexes, including their filters."),
            filter_memory: gauge("kv_index_filter_bytes", "Memory used by the key index's Bloom filters."),
            skipped: counter(
                "kv_index_filter_skipped_total",
                "Lookups of absent keys that a Bloom filter answered without a read.",
            ),
            false_positives: counter(
                "kv_index_filter_false_positives_total",
                "Lookups of absent keys that needed a read (Bloom filter false positives).",
            ),
            reads: counter("kv_index_reads_total", "Sections that lookups and scans have read from checkpoint files."),
            fetches: counter("kv_index_fetches_total", "Lookups that the event loop delegated to reader threads."),
            read_bytes: counter(
                "kv_index_read_bytes_total",
                "Bytes that lookups and scans have read from checkpoint files.",
            ),
            rows: gauge("kv_row_cache_bytes", "Memory used by the row cache."),
            rows_max: gauge(
                "kv_memory_row_cache_max_bytes",
                "Size limit of the row cache. It shrinks as the indexes grow.",
            ),
            row_hits: counter("kv_row_cache_hits_total", "Row cache hits, each of which saved a section read."),
        }
    }
}
