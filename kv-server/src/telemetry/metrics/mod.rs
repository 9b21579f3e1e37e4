//! The Prometheus metrics of one node. Each node has its own registry, because a process may run several nodes.
//!
//! Metric names start with `kv_`, except for process-wide metrics, which use the conventional `process_` prefix.
//! Counters and histograms are updated as events occur, and gauges on each scrape. Every counter is initialized to 0 at
//! startup, because a rate over a counter that only appears with its first failure would miss that failure.

mod gauges;
pub(crate) mod process;
pub(crate) mod process_usage;
mod registry;
mod requests;
mod security;
mod snapshots;
#[cfg(test)]
mod tests;
mod topics;

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use kv_core::types::{NodeId, ShardId};
use kv_proto::v1::RefusalReason;
use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec};

use self::{
    gauges::{Gauges, label},
    process::ProcessMetrics,
    registry::{Registry, set_counter, sum_of},
    security::SecurityMetrics,
    snapshots::SnapshotMetrics,
};
use crate::telemetry::status::Report;
pub(crate) use kv_proto::methods::Method;

pub(crate) use self::{
    registry::Buckets,
    requests::RequestMetrics,
    security::SocketCounters,
    topics::{TopicGauges, TopicStats, TopicTable},
};

/// Histogram buckets for sync and turn durations in seconds, ranging from an fsync on a fast disk to a delay that
/// stalls a node.
const SYNC_BUCKETS: [f64; 14] =
    [0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0];
/// Histogram buckets for the number of items in an event loop turn or a WAL batch.
const COUNT_BUCKETS: [f64; 13] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0, 4_096.0];

/// Number of log and output lines that the process dropped. All nodes in the process export the same value.
pub(crate) static LOG_LINES_LOST: AtomicU64 = AtomicU64::new(0);

/// Returns a counter that is not registered anywhere, for testing a component without a node.
#[cfg(test)]
pub(crate) fn unregistered_counter() -> IntCounter {
    IntCounter::new("unlisted", "No scrape shows it.").expect("the name is valid")
}

/// Returns a gauge that is not registered anywhere, for testing a component without a node.
#[cfg(test)]
pub(crate) fn unregistered_gauge() -> Gauge {
    Gauge::new("unlisted", "No scrape shows it.").expect("the name is valid")
}

/// Counters for the connections that a listening port rejected, evicted or throttled.
pub(crate) struct PortCounters {
    /// Counts new connections that were closed immediately because the port was at its connection limit.
    pub(crate) refused: IntCounter,
    /// Counts connections that were closed because they made no call in time, or were idle when the port was at its
    /// limit.
    pub(crate) evicted: IntCounter,
    /// Counts how often reading from a connection was throttled.
    pub(crate) slowed: IntCounter,
}

/// Counts the streams and connections that the node closed because a listening port's connections had used up their
/// shared memory limit.
pub(crate) struct UnreadCounters {
    pub(crate) streams: IntCounter,
    pub(crate) connections: IntCounter,
}

#[cfg(test)]
impl UnreadCounters {
    /// Returns counters that are not registered anywhere, for tests.
    pub(crate) fn unregistered() -> Self {
        Self { streams: unregistered_counter(), connections: unregistered_counter() }
    }
}

/// A snapshot of the node's cumulative request and sync counts, from which its recent rates are computed.
pub(crate) struct Totals {
    pub(crate) requests: Buckets,
    pub(crate) failed: u64,
    pub(crate) syncs: Buckets,
}

/// A node's metrics registry, with handles to the frequently updated metrics.
pub(crate) struct Metrics {
    /// The count, outcome and latency of client requests.
    pub(crate) requests: RequestMetrics,
    /// Gauges for the topics whose partitions this node leads.
    pub(crate) topics: TopicGauges,
    /// Metrics for snapshots, and for the brief write pauses with which snapshots and backups start.
    pub(crate) snapshots: SnapshotMetrics,
    registry: Registry,
    gauges: Gauges,
    process: ProcessMetrics,
    work: WorkMetrics,
    refusals: RefusalCounters,
    security: SecurityMetrics,
    log_lines_lost: IntCounter,
}

/// Metrics for event loop iterations, WAL writes and the disk size. Also counts the peer connections that use kv's own
/// framed protocol instead of gRPC.
struct WorkMetrics {
    turns: IntCounter,
    turn_inputs: Histogram,
    turn_seconds: Histogram,
    log_sync_seconds: Histogram,
    log_batch_records: Histogram,
    log_bytes: Gauge,
    disk_size_bytes: Gauge,
    framed: IntCounter,
}

impl WorkMetrics {
    fn new(registry: &Registry) -> Self {
        let seconds = |name, help| registry.histogram(name, help, &SYNC_BUCKETS);
        let counts = |name, help| registry.histogram(name, help, &COUNT_BUCKETS);
        let turn_help = "Duration of an event loop turn, including carrying out its effects.";
        Self {
            turns: registry.counter("kv_turns_total", "Turns taken."),
            turn_inputs: counts("kv_turn_inputs", "Inputs per event loop turn."),
            turn_seconds: seconds("kv_turn_seconds", turn_help),
            log_sync_seconds: seconds("kv_log_sync_seconds", "Time to write and sync one batch of the log."),
            log_batch_records: counts("kv_log_batch_records", "Records in one batch of the log."),
            log_bytes: registry.gauge("kv_log_bytes", "Size of the log's segments."),
            disk_size_bytes: registry.gauge("kv_disk_size_bytes", "Size of the disk of the data directory."),
            framed: registry
                .counter("kv_peer_framed_connections_total", "Connections that peers opened without HTTP/2."),
        }
    }
}

/// Counters for messages, peers and connections that were rejected, dropped or closed.
struct RefusalCounters {
    undelivered: IntCounter,
    messages: IntCounterVec,
    peers: IntCounterVec,
    marks_skipped: IntCounterVec,
    states_replaced: IntCounterVec,
    unread_closed: IntCounterVec,
    /// The per-port counters for rejected, evicted and throttled connections, in that order.
    connections: [IntCounterVec; 3],
}

impl RefusalCounters {
    fn new(registry: &Registry) -> Self {
        let by = |label, name, help| registry.counters(name, help, &[label]);
        let peers = by("reason", "kv_peers_refused_total", "Nodes that were rejected in the handshake, by reason.");
        for reason in (1..).map_while(|number| RefusalReason::try_from(number).ok()) {
            peers.with_label_values(&[reason.as_str_name()]);
        }

        let messages = "Invalid peer messages that were rejected, by reason.";
        let marks = "Marks that the replica skipped because it was busy with a checkpoint.";
        let states = "Replica states replaced because they differed from the majority's. Check that node's hardware.";
        let unread =
            "Streams and connections closed because unread responses or incomplete requests took too much memory.";
        let refused = "New connections closed immediately because the port was at its connection limit, by port.";
        let left = "Connections closed because they made no call or read no HTTP response in time, or had no open call \
                    when the port was full, by port.";
        let slowed = "Pauses in reading connections that sent frames or bytes without making calls, by port.";

        Self {
            undelivered: registry.counter("kv_peer_messages_undelivered_total", "Messages to peers that were dropped."),
            messages: by("reason", "kv_peer_messages_refused_total", messages),
            peers,
            marks_skipped: by("shard", "kv_shard_marks_skipped_total", marks),
            states_replaced: by("shard", "kv_shard_states_replaced_total", states),
            unread_closed: by("what", "kv_unread_closed_total", unread),
            connections: [
                by("port", "kv_connections_refused_total", refused),
                by("port", "kv_connections_left_total", left),
                by("port", "kv_connections_slowed_total", slowed),
            ],
        }
    }
}

impl Metrics {
    /// Creates a registry with the node's standard metrics.
    pub(crate) fn new() -> Self {
        let registry = Registry::default();
        let build =
            registry.gauges("kv_build_info", "Always 1. The labels describe the node's build.", &["version", "commit"]);
        build.with_label_values(&[env!("CARGO_PKG_VERSION"), option_env!("KV_COMMIT").unwrap_or("unknown")]).set(1.0);
        Self {
            requests: RequestMetrics::new(&registry),
            topics: TopicGauges::new(&registry),
            snapshots: SnapshotMetrics::new(&registry),
            gauges: Gauges::new(&registry),
            process: ProcessMetrics::new(&registry),
            work: WorkMetrics::new(&registry),
            refusals: RefusalCounters::new(&registry),
            security: SecurityMetrics::new(&registry),
            log_lines_lost: registry.counter(
                "kv_log_lines_lost_total",
                "Log and other output lines dropped because nothing was reading them.",
            ),
            registry,
        }
    }

    /// Returns the counters of the streams and connections that the node closes when a listening port's connections
    /// have used up their shared memory limit.
    pub(crate) fn unread_closed(&self) -> UnreadCounters {
        let closed = |what| self.refusals.unread_closed.with_label_values(&[what]);
        UnreadCounters { streams: closed("stream"), connections: closed("connection") }
    }

    /// Returns the counters for rejected, evicted and throttled connections on `port`.
    pub(crate) fn port(&self, port: &'static str) -> PortCounters {
        let [refused, evicted, slowed] =
            self.refusals.connections.each_ref().map(|counters| counters.with_label_values(&[port]));
        PortCounters { refused, evicted, slowed }
    }

    /// Returns the metrics for plaintext connections and failed TLS handshakes on `port`.
    pub(crate) fn sockets(&self, port: &'static str) -> SocketCounters {
        self.security.sockets(port)
    }

    /// Counts a call on `port` that was denied by authentication or authorization.
    pub(crate) fn denied(&self, port: &'static str) {
        self.security.denied.with_label_values(&[port]).inc();
    }

    /// Returns the counter `name` for use by another module, registering it with the help `text` on first use.
    pub(crate) fn custom_counter(&self, name: &'static str, text: &'static str) -> IntCounter {
        self.registry.custom_counter(name, text)
    }

    /// Returns the gauge `name` for use by another module, registering it with the help `text` on first use.
    pub(crate) fn custom_gauge(&self, name: &'static str, text: &'static str) -> Gauge {
        self.registry.custom_gauge(name, text)
    }

    /// Records an event loop turn, with its number of inputs and its duration.
    pub(crate) fn record_turn(&self, inputs: usize, took: Duration) {
        self.work.turns.inc();
        self.work.turn_inputs.observe(inputs as f64);
        self.work.turn_seconds.observe(took.as_secs_f64());
    }

    /// Records a WAL batch that was written and synced, along with the WAL's new total size.
    pub(crate) fn record_log_sync(&self, took: Duration, records: usize, log_bytes: u64) {
        self.work.log_sync_seconds.observe(took.as_secs_f64());
        self.work.log_batch_records.observe(records as f64);
        self.work.log_bytes.set(log_bytes as f64);
    }

    /// Sets the gauge for the total size of the disk that holds the data directory.
    pub(crate) fn set_disk_size(&self, bytes: u64) {
        self.work.disk_size_bytes.set(bytes as f64);
    }

    /// Counts an inbound peer connection that uses kv's own framed protocol instead of gRPC over HTTP/2.
    pub(crate) fn peer_framed(&self) {
        self.work.framed.inc();
    }

    /// Counts a message to a peer that was dropped.
    pub(crate) fn undelivered(&self) {
        self.refusals.undelivered.inc();
    }

    /// Counts a rejected peer message. `reason` is used as a label, so it must have low cardinality.
    pub(crate) fn peer_message_refused(&self, reason: &'static str) {
        self.refusals.messages.with_label_values(&[reason]).inc();
    }

    /// Counts a rejected peer handshake. `reason` is used as a label, so it must have low cardinality.
    pub(crate) fn peer_refused(&self, reason: &'static str) {
        self.refusals.peers.with_label_values(&[reason]).inc();
    }

    /// Counts a checkpoint that a replica of `shard` skipped. This happens if the Raft log calls for a checkpoint while
    /// the replica is still busy with another one.
    pub(crate) fn mark_skipped(&self, shard: ShardId) {
        self.refusals.marks_skipped.with_label_values(&[label(shard)]).inc();
    }

    /// Counts a replica whose state was replaced because it diverged from that of a quorum.
    pub(crate) fn state_replaced(&self, shard: ShardId) {
        self.refusals.states_replaced.with_label_values(&[label(shard)]).inc();
    }

    pub(crate) fn totals(&self) -> Totals {
        let syncs = sum_of(&SYNC_BUCKETS, [&self.work.log_sync_seconds]);
        Totals { requests: self.requests.latency_buckets(), failed: self.requests.failures(), syncs }
    }

    /// Renders all metrics in the Prometheus text format, after updating the gauges from `report`.
    pub(crate) fn render(&self, report: &Report) -> String {
        self.refresh(report).text()
    }

    /// Renders the metrics of all nodes in a process in the Prometheus text format, given each node's id, metrics and
    /// status report.
    pub(crate) fn render_members<'a>(members: impl Iterator<Item = (NodeId, &'a Self, &'a Report)>) -> String {
        registry::text_of_members(members.map(|(node, metrics, report)| (node, metrics.refresh(report).gather())))
    }

    fn refresh(&self, report: &Report) -> &Registry {
        self.gauges.set(report);
        self.process.set();
        self.topics.set();
        self.snapshots.set(&report.snapshots);
        set_counter(&self.log_lines_lost, LOG_LINES_LOST.load(Ordering::Relaxed));
        for shard in report.shards() {
            self.refusals.marks_skipped.with_label_values(&[label(shard.shard)]);
            self.refusals.states_replaced.with_label_values(&[label(shard.shard)]);
        }
        &self.registry
    }
}
