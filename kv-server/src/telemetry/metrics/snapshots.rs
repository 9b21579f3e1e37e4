//! Metrics for snapshots, and for the brief write pauses (holds) with which snapshots and backups start.

use kv_core::{node::SnapshotStatus, snapshot::Loss};
use prometheus::{Gauge, Histogram, IntCounterVec};

use super::registry::Registry;

/// Histogram buckets for write pauses in seconds, ranging from a round trip within one machine to the longest possible
/// pause.
const HOLD_BUCKETS: [f64; 13] = [0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0];

/// A node's metrics for snapshots and for the write pauses with which snapshots and backups start.
pub(crate) struct SnapshotMetrics {
    open: Gauge,
    pinned_cuts: Gauge,
    memory_bytes: Gauge,
    file_bytes: Gauge,
    holds_for_snapshots: Histogram,
    holds_for_backups: Histogram,
    lost: IntCounterVec,
}

impl SnapshotMetrics {
    pub(super) fn new(registry: &Registry) -> Self {
        let help = "Bytes that this node keeps only for snapshots, in memory and on the disk.";
        let pinned = registry.gauges("kv_snapshot_pinned_bytes", help, &["place"]);
        let help =
            "Time for which this node's leaders paused writes to fix the point in time of a snapshot or a backup.";
        let holds = registry.histograms("kv_write_hold_seconds", help, &HOLD_BUCKETS, &["cause"]);

        let help = "Snapshots that this node coordinated, and that ended before they were closed, by reason.";
        let lost = registry.counters("kv_snapshots_lost_total", help, &["reason"]);
        for loss in Loss::ALL.into_iter().filter(|loss| *loss != Loss::Closed) {
            lost.with_label_values(&[loss.name()]);
        }

        Self {
            open: registry.gauge("kv_snapshots_open", "Open snapshots that this node coordinates."),
            pinned_cuts: registry
                .gauge("kv_snapshot_cuts_pinned", "Points in time whose state this node retains for snapshots."),
            memory_bytes: pinned.with_label_values(&["memory"]),
            file_bytes: pinned.with_label_values(&["disk"]),
            holds_for_snapshots: holds.with_label_values(&["snapshot"]),
            holds_for_backups: holds.with_label_values(&["backup"]),
            lost,
        }
    }

    /// Records the duration of a completed write pause for a snapshot or a backup.
    pub(crate) fn writes_held(&self, micros: u64, is_for_backup: bool) {
        let holds = if is_for_backup { &self.holds_for_backups } else { &self.holds_for_snapshots };
        holds.observe(micros as f64 / 1e6);
    }

    /// Counts a snapshot that was lost before it was closed, by reason.
    pub(crate) fn lost(&self, loss: Loss) {
        self.lost.with_label_values(&[loss.name()]).inc();
    }

    pub(super) fn set(&self, status: &SnapshotStatus) {
        self.open.set(status.open as f64);
        self.pinned_cuts.set(status.pinned_cuts as f64);
        self.memory_bytes.set(status.memory_bytes as f64);
        self.file_bytes.set(status.file_bytes as f64);
    }
}
