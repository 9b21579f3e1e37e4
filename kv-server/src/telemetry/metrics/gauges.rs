//! Gauges that are set from the node's status report on every scrape. Each is defined by a table row with its name, its
//! help text, and a function that extracts its value.

use kv_core::{
    message::SlowReason,
    node::{FollowerStatus, Role, ShardStatus},
    types::{LogIndex, ShardId},
};
use prometheus::{Gauge, GaugeVec, IntCounter};

use super::registry::{Registry, set_counter};
use crate::{
    support::clock,
    telemetry::{status::Report, vitals::disruptions::Cause},
};

type Row<T> = (&'static str, &'static str, fn(&T) -> f64);

const NODE_GAUGES: [Row<Report>; 22] = [
    ("kv_ready", "1 if the node accepts traffic.", |report| f64::from(report.ready)),
    ("kv_node_distant", "1 if the node is slow only because its zone is far away.", |report| {
        f64::from(report.is_distant)
    }),
    ("kv_inbox_events", "Events queued for the event loop.", |report| report.inbox_events as f64),
    ("kv_requests_outstanding", "Requests accepted and not yet answered.", |report| report.requests_outstanding as f64),
    ("kv_unread_bytes", "Bytes of responses that clients have not read.", |report| report.unread_bytes as f64),
    ("kv_asking_bytes", "Bytes of open calls and incomplete messages.", |report| report.request_bytes as f64),
    ("kv_peer_queue_messages", "Messages queued on peer connections.", |report| report.peer_queue_messages as f64),
    ("kv_disk_full", "1 if the node refuses puts, to reserve its free space for deletes and compaction.", |report| {
        report.node.as_ref().map_or(0.0, |node| f64::from(node.disk_full))
    }),
    ("kv_log_stalled", "1 if the log's disk is unresponsive.", |report| {
        report.node.as_ref().map_or(0.0, |node| f64::from(node.log_stalled))
    }),
    ("kv_disk_free_bytes", "Free bytes on the disk of the data directory.", |report| report.disk_free_bytes as f64),
    ("kv_disk_room_bytes", "Bytes of additional data that the disk can hold.", |report| {
        report.node.as_ref().map_or(0.0, |node| node.usable_free_bytes as f64)
    }),
    (
        "kv_cluster_node_failures_tolerated",
        "Additional nodes that may fail before a shard loses its majority.",
        |report| report.tolerance.node_failures as f64,
    ),
    (
        "kv_cluster_zone_failures_tolerated",
        "Additional zones that may fail before a shard loses its majority.",
        |report| report.tolerance.zone_failures as f64,
    ),
    ("kv_cluster_backup_age_seconds", "On the meta shard's leader: the age of the last backup, if any.", |report| {
        let last = report.backups.map(|notes| notes.backup_seconds).filter(|seconds| *seconds > 0);
        // A date in the future comes from a wrong clock. It must not pass for a fresh backup and silence the alerts.
        last.map_or(0.0, |seconds| clock::seconds().abs_diff(seconds).max(1) as f64)
    }),
    ("kv_restore_closed_shards", "Shards led by this node that are closed for a restore.", |report| {
        report.shards().iter().filter(|shard| shard.role == Role::Leader && shard.restoring.is_some()).count() as f64
    }),
    ("kv_cluster_shards", "Shards in the shard map, including the meta shard.", |report| report.map_shards as f64),
    ("kv_cluster_zones", "Distinct zones among the nodes.", |report| report.tolerance.zones as f64),
    ("kv_cluster_shards_missing_replicas", "Shards with fewer live replicas than they should have.", |report| {
        report.tolerance.shards_missing_replicas as f64
    }),
    ("kv_cluster_moves", "Shards whose replicas are being moved.", |report| report.members.plans.len() as f64),
    ("kv_cluster_splits", "Shards that are being split.", |report| report.members.splits.len() as f64),
    (
        "kv_cluster_awaits_acceptance",
        "1 if automatic changes are paused until an operator accepts the plan.",
        |report| f64::from(report.members.awaits_acceptance),
    ),
    (
        "kv_cluster_repair_held",
        "On the meta shard's leader: 1 if replacing further unresponsive nodes is on hold.",
        |report| f64::from(report.planner.as_ref().is_some_and(|planner| planner.hold.is_some())),
    ),
];

const SHARD_GAUGES: [Row<ShardStatus>; 17] = [
    ("kv_shard_leads", "1 if the replica here leads its shard.", |shard| f64::from(shard.role == Role::Leader)),
    ("kv_shard_term", "The replica's term.", |shard| shard.term.0 as f64),
    ("kv_shard_commit", "The last index known to be committed.", |shard| shard.commit.0 as f64),
    ("kv_shard_applied", "The last index applied.", |shard| shard.applied.0 as f64),
    ("kv_shard_lag", "Committed indexes that are not applied yet.", |shard| lag(shard, shard.applied)),
    ("kv_shard_live", "1 if the replica's state is verified and it is serving.", |shard| {
        f64::from(shard.live && !shard.quarantined)
    }),
    (
        "kv_shard_disputed",
        "1 if replicas hold different states and no majority agrees on one: the shard stops.",
        |shard| f64::from(shard.disputed),
    ),
    ("kv_shard_unconfirmed", "Indexes applied since the newest checkpoint that a majority agrees with.", |shard| {
        shard.applied.0.saturating_sub(shard.confirmed.unwrap_or_default().0) as f64
    }),
    ("kv_shard_log_bytes", "Bytes of log entries kept in memory.", |shard| shard.log_bytes as f64),
    ("kv_shard_table_bytes", "Bytes of in-memory changes that are not checkpointed yet.", |shard| {
        shard.table_bytes as f64
    }),
    (
        "kv_shard_watch_history_revisions",
        "Revisions that a watch can fall behind and still resume on this replica.",
        |shard| shard.history_revisions as f64,
    ),
    (
        "kv_shard_followers_lag",
        "On the leader: committed indexes that the slowest follower does not have on disk.",
        |shard| shard.followers.iter().map(|follower| lag(shard, follower.matched)).fold(0.0, f64::max),
    ),
    (
        "kv_shard_followers_silent",
        "On the leader: followers that have not responded within an election timeout.",
        |shard| followers(shard, |follower| !follower.active),
    ),
    ("kv_shard_followers_snapshot", "On the leader: followers that are being sent a snapshot.", |shard| {
        followers(shard, |follower| follower.snapshot)
    }),
    ("kv_shard_snapshot_unsent_bytes", "On the leader: snapshot bytes not yet sent to followers.", |shard| {
        shard.followers.iter().map(|follower| follower.snapshot_bytes - follower.snapshot_sent_bytes).sum::<u64>()
            as f64
    }),
    ("kv_shard_data_bytes", "Bytes of the keys and values in the newest checkpoint.", |shard| shard.data_bytes as f64),
    ("kv_shard_deletion_bytes", "Bytes of deleted keys' names that are kept for watches to catch up.", |shard| {
        shard.deletion_bytes as f64
    }),
];

fn lag(shard: &ShardStatus, index: LogIndex) -> f64 {
    shard.commit.0.saturating_sub(index.0) as f64
}

fn followers(shard: &ShardStatus, condition: fn(&FollowerStatus) -> bool) -> f64 {
    shard.followers.iter().filter(|follower| condition(follower)).count() as f64
}

/// The metrics that are copied from the node's status report on each scrape. Most are gauges, and the rest are counters
/// whose totals the node keeps itself.
pub(super) struct Gauges {
    node_gauges: [Gauge; NODE_GAUGES.len()],
    shard_gauges: [GaugeVec; SHARD_GAUGES.len()],
    follower_lag: GaugeVec,
    /// Has no series for the meta shard or for a loading replica, so that the minimum over all shards is meaningful.
    catch_up: GaugeVec,
    slow: GaugeVec,
    write_stall: GaugeVec,
    unready_replica: GaugeVec,
    disruptions: GaugeVec,
    round_trips: GaugeVec,
    log_written_bytes: IntCounter,
    leased_reads: IntCounter,
    delayed_writes: IntCounter,
}

impl Gauges {
    pub(super) fn new(registry: &Registry) -> Self {
        Self {
            node_gauges: NODE_GAUGES.map(|(name, help, _)| registry.gauge(name, help)),
            shard_gauges: SHARD_GAUGES.map(|(name, help, _)| registry.gauges(name, help, &["shard"])),
            follower_lag: registry.gauges(
                "kv_shard_follower_lag",
                "On the leader: committed indexes that the follower on this node does not have on disk.",
                &["shard", "node"],
            ),
            catch_up: registry.gauges(
                "kv_shard_catch_up_seconds",
                "A lower bound on how far back a watch can catch up on this replica.",
                &["shard"],
            ),
            slow: registry.gauges(
                "kv_node_slow",
                "1 if most of the node's partners find it slow for this reason, so that it leads no shard.",
                &["reason"],
            ),
            write_stall: registry.gauges(
                "kv_writes_stalled",
                "1 if the node rejects writes for this cause, until this shard has taken a checkpoint.",
                &["cause", "shard"],
            ),
            unready_replica: registry.gauges(
                "kv_replica_unready",
                "1 if the replica of this shard keeps the node from being ready, for this reason.",
                &["reason", "shard"],
            ),
            disruptions: registry.gauges(
                "kv_recent_disruptions",
                "Elections after failures, restarts and broken connections in the last 15 minutes.",
                &["kind", "cause"],
            ),
            round_trips: registry.gauges(
                "kv_peer_round_trip_seconds",
                "The median round trip to a node that shares a shard with this one.",
                &["peer"],
            ),
            log_written_bytes: registry
                .counter("kv_log_written_bytes_total", "Bytes of the blocks written to the log."),
            leased_reads: registry.counter("kv_leased_reads_total", "Reads that leaders served under a lease."),
            delayed_writes: registry
                .counter("kv_writes_delayed_total", "Writes that waited because checkpoints had fallen behind."),
        }
    }

    /// Updates all metrics from `report`. Removes the series for replicas that left the node, and for followers of
    /// shards that this node no longer leads.
    pub(super) fn set(&self, report: &Report) {
        for (gauge, (_, _, read)) in self.node_gauges.iter().zip(NODE_GAUGES) {
            gauge.set(read(report));
        }
        set_counter(&self.log_written_bytes, report.log_written_bytes);
        set_counter(&self.leased_reads, report.node.as_ref().map_or(0, |node| node.leased_reads));
        set_counter(&self.delayed_writes, report.node.as_ref().map_or(0, |node| node.delayed_writes));

        for reason in SlowReason::ALL {
            let is_slow = report.node.as_ref().is_some_and(|node| node.slow == Some(reason));
            self.slow.with_label_values(&[reason.name()]).set(f64::from(is_slow));
        }

        for cause in Cause::ALL {
            let count = report.disruptions.iter().filter(|recent| **recent == cause).count();
            self.disruptions.with_label_values(&[cause.kind().name(), cause.name()]).set(count as f64);
        }

        self.write_stall.reset();
        if let Some(stall) = report.node.as_ref().and_then(|node| node.write_stall) {
            self.write_stall.with_label_values(&[stall.cause.name(), &label(stall.shard)]).set(1.0);
        }
        self.unready_replica.reset();
        if let Some((shard, reason)) = report.unready_replica {
            self.unready_replica.with_label_values(&[reason, &label(shard)]).set(1.0);
        }

        self.shard_gauges
            .iter()
            .chain([&self.follower_lag, &self.catch_up, &self.round_trips])
            .for_each(GaugeVec::reset);
        for (peer, micros) in report.node.iter().flat_map(|node| &node.round_trips) {
            self.round_trips.with_label_values(&[&peer.0.to_string()]).set(*micros as f64 / 1e6);
        }
        for shard in report.shards() {
            let id = label(shard.shard);
            for (gauges, (_, _, read)) in self.shard_gauges.iter().zip(SHARD_GAUGES) {
                gauges.with_label_values(&[&id]).set(read(shard));
            }
            if let Some(seconds) = shard.catch_up_seconds {
                self.catch_up.with_label_values(&[&id]).set(seconds as f64);
            }
            for follower in &shard.followers {
                let labels = [&id, &follower.node.0.to_string()];
                self.follower_lag.with_label_values(&labels).set(lag(shard, follower.matched));
            }
        }
    }
}

/// Returns the value of the `shard` metric label for a shard.
pub(super) fn label(shard: ShardId) -> String {
    shard.0.to_string()
}
