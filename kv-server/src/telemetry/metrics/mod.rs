//! The metrics of one node. Each node has its own registry, since a process may run several nodes.
//!
//! Names begin with `kv_`. Metrics of the whole process begin with `process_`, as in other programs. Counters and
//! histograms are updated where things happen, gauges at each scrape. Each counter exists from the start with 0,
//! because a rate over a counter that appears with its first failure would miss that failure.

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

/// In seconds, from the sync of a fast disk to a delay that stops a node.
const SYNC_BUCKETS: [f64; 14] =
    [0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0];
/// Number of items in a turn or a batch.
const COUNT_BUCKETS: [f64; 13] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0, 4_096.0];

/// Lines of log and output that the process has lost. All nodes of a process publish the same number.
pub(crate) static LOG_LINES_LOST: AtomicU64 = AtomicU64::new(0);

/// A counter that no scrape shows, for a part that runs without a node.
#[cfg(test)]
pub(crate) fn unregistered_counter() -> IntCounter {
    IntCounter::new("unlisted", "No scrape shows it.").expect("the name is valid")
}

/// The same for a gauge.
#[cfg(test)]
pub(crate) fn unregistered_gauge() -> Gauge {
    Gauge::new("unlisted", "No scrape shows it.").expect("the name is valid")
}

/// Counters of a port's connections.
pub(crate) struct PortCounters {
    /// New connections closed at once because the port was full.
    pub(crate) refused: IntCounter,
    /// Connections closed because they made no call in time, or had no call open when the port was full.
    pub(crate) evicted: IntCounter,
    /// Pauses in reading a connection.
    pub(crate) slowed: IntCounter,
}

/// Counters of what is closed when the memory of a port's connections is used up.
pub(crate) struct UnreadCounters {
    pub(crate) streams: IntCounter,
    pub(crate) connections: IntCounter,
}

#[cfg(test)]
impl UnreadCounters {
    /// Counters that no scrape shows.
    pub(crate) fn unregistered() -> Self {
        Self { streams: unregistered_counter(), connections: unregistered_counter() }
    }
}

/// A reading of the counts since the start from which the node's vitals follow.
pub(crate) struct Totals {
    pub(crate) requests: Buckets,
    pub(crate) failed: u64,
    pub(crate) syncs: Buckets,
}

/// A node's registry, with the handles that are used often.
pub(crate) struct Metrics {
    /// Requests of clients.
    pub(crate) requests: RequestMetrics,
    /// The topics whose partitions it leads.
    pub(crate) topics: TopicGauges,
    /// Snapshots, and holds of writes.
    pub(crate) snapshots: SnapshotMetrics,
    registry: Registry,
    gauges: Gauges,
    process: ProcessMetrics,
    work: WorkMetrics,
    refusals: RefusalCounters,
    security: SecurityMetrics,
    log_lines_lost: IntCounter,
}

/// Metrics of turns and of the log.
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

/// Counters of what was refused, dropped or closed.
struct RefusalCounters {
    undelivered: IntCounter,
    messages: IntCounterVec,
    peers: IntCounterVec,
    marks_skipped: IntCounterVec,
    states_replaced: IntCounterVec,
    unread_closed: IntCounterVec,
    /// Refused, evicted, slowed.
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
        let left = "Connections closed because they made no call in time, or had no open call when the port was full, \
                    by port.";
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
    /// An empty registry.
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

    /// Counts the streams and the connections that are closed because the memory of a port's connections is used up.
    pub(crate) fn unread_closed(&self) -> UnreadCounters {
        let closed = |what| self.refusals.unread_closed.with_label_values(&[what]);
        UnreadCounters { streams: closed("stream"), connections: closed("connection") }
    }

    /// Counts what happens to the connections of a port.
    pub(crate) fn port(&self, port: &'static str) -> PortCounters {
        let [refused, evicted, slowed] =
            self.refusals.connections.each_ref().map(|counters| counters.with_label_values(&[port]));
        PortCounters { refused, evicted, slowed }
    }

    /// Counts how the connections of a port begin.
    pub(crate) fn sockets(&self, port: &'static str) -> SocketCounters {
        self.security.sockets(port)
    }

    /// Counts a call that was refused because of its caller.
    pub(crate) fn denied(&self, port: &'static str) {
        self.security.denied.with_label_values(&[port]).inc();
    }

    /// A counter of another module, which describes it.
    pub(crate) fn custom_counter(&self, name: &'static str, text: &'static str) -> IntCounter {
        self.registry.custom_counter(name, text)
    }

    /// A gauge of another module, which describes it.
    pub(crate) fn custom_gauge(&self, name: &'static str, text: &'static str) -> Gauge {
        self.registry.custom_gauge(name, text)
    }

    /// Counts a turn.
    pub(crate) fn record_turn(&self, inputs: usize, took: Duration) {
        self.work.turns.inc();
        self.work.turn_inputs.observe(inputs as f64);
        self.work.turn_seconds.observe(took.as_secs_f64());
    }

    /// Counts a batch that was written and synced.
    pub(crate) fn record_log_sync(&self, took: Duration, records: usize, log_bytes: u64) {
        self.work.log_sync_seconds.observe(took.as_secs_f64());
        self.work.log_batch_records.observe(records as f64);
        self.work.log_bytes.set(log_bytes as f64);
    }

    /// Sets the size of the disk that holds the data directory.
    pub(crate) fn set_disk_size(&self, bytes: u64) {
        self.work.disk_size_bytes.set(bytes as f64);
    }

    /// Counts a connection on which a peer sends frames.
    pub(crate) fn peer_framed(&self) {
        self.work.framed.inc();
    }

    /// Counts a dropped message to a peer.
    pub(crate) fn undelivered(&self) {
        self.refusals.undelivered.inc();
    }

    /// Counts a refused message of a peer. `reason` has few values.
    pub(crate) fn peer_message_refused(&self, reason: &'static str) {
        self.refusals.messages.with_label_values(&[reason]).inc();
    }

    /// Counts a node whose handshake was refused. `reason` has few values.
    pub(crate) fn peer_refused(&self, reason: &'static str) {
        self.refusals.peers.with_label_values(&[reason]).inc();
    }

    /// Counts a mark for which a replica was too busy.
    pub(crate) fn mark_skipped(&self, shard: ShardId) {
        self.refusals.marks_skipped.with_label_values(&[label(shard)]).inc();
    }

    /// Counts a replica's state that was replaced because a majority holds another one.
    pub(crate) fn state_replaced(&self, shard: ShardId) {
        self.refusals.states_replaced.with_label_values(&[label(shard)]).inc();
    }

    pub(crate) fn totals(&self) -> Totals {
        let syncs = sum_of(&SYNC_BUCKETS, [&self.work.log_sync_seconds]);
        Totals { requests: self.requests.latency_buckets(), failed: self.requests.failures(), syncs }
    }

    /// Renders all metrics in Prometheus' text format, with gauges from the report.
    pub(crate) fn render(&self, report: &Report) -> String {
        self.refresh(report).text()
    }

    /// The same for the members of a host, each with its id and report.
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
