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
            logical: gauge("kv_checkpoint_logical_bytes", "Size that these files would have without compression."),
            memory: gauge("kv_index_files_bytes", "Memory of the indexes of checkpoint files, with their filters."),
            filter_memory: gauge("kv_index_filter_bytes", "Memory of the key index's Bloom filters."),
            skipped: counter("kv_index_filter_skipped_total", "Lookups of absent keys that needed no read."),
            false_positives: counter(
                "kv_index_filter_false_positives_total",
                "Lookups of absent keys that needed one.",
            ),
            reads: counter("kv_index_reads_total", "Sections that lookups and scans have read from checkpoint files."),
            fetches: counter("kv_index_fetches_total", "Lookups that the event loop has left to reader threads."),
            read_bytes: counter("kv_index_read_bytes_total", "Bytes of these sections."),
            rows: gauge("kv_row_cache_bytes", "Memory of the cached rows of checkpoint files."),
            rows_max: gauge("kv_memory_row_cache_max_bytes", "Limit of the cached rows: it falls as the indexes grow."),
            row_hits: counter("kv_row_cache_hits_total", "Reads of a section that a cached row has saved."),
        }
    }
}
