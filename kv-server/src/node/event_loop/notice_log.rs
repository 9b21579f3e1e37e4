//! Logs the core's operator notices, and updates metrics for some of them.

use std::fmt::{self, Display};

use kv_core::io::Notice;

use crate::{
    shared::{peering::Peering, view::ClusterView},
    telemetry::metrics::Metrics,
};

/// Formats a list of strings as a single comma-separated log field.
struct DisplayList(Vec<String>);

impl Display for DisplayList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(", "))
    }
}

/// Logs a notice from the core. Notices about leadership also update the node's view of the shard leaders.
pub(crate) fn log_notice(notice: &Notice, view: &ClusterView, peering: &Peering, metrics: &Metrics) {
    match notice {
        Notice::Role { shard, leads, leader, .. } => view.leaders.record_replica_report(*shard, *leads, *leader),
        // This node's replica no longer tracks the shard's leader, so the last known one may be stale.
        Notice::Quarantined { shard, .. } | Notice::ReplicaRemoved { shard, .. } => {
            view.leaders.record_replica_report(*shard, false, None)
        }
        _ => {}
    }

    match notice {
        Notice::Role { shard, leads: true, term, .. } => tracing::info!(%shard, %term, "this node leads a shard"),
        Notice::Role { shard, term, leader, .. } => {
            tracing::debug!(%shard, %term, leader = leader.map(|node| node.0), "a shard's leader changed");
        }

        Notice::Quarantined { shard, reason } => {
            tracing::error!(%shard, %reason, "a replica is out of service until the node is restarted");
        }
        Notice::ReplicaCreated { shard, replica } => {
            tracing::info!(%shard, %replica, "created a replica on this node");
        }
        Notice::ReplicaRemoved { shard, replica } => {
            tracing::info!(%shard, %replica, "a replica was removed from its shard; deleting it from this node");
        }

        Notice::Verified { shard, index } => tracing::debug!(%shard, %index, "a replica verified its state"),
        Notice::StateLost { shard, reason } => {
            tracing::warn!(%shard, %reason, "a replica is fetching its state from a peer");
        }
        Notice::MarkSkipped { shard, index } => {
            metrics.mark_skipped(*shard);
            tracing::debug!(%shard, %index, "a replica skipped a mark because it was busy with a checkpoint");
        }
        Notice::SplitWithoutCurrentCopies { shard } => tracing::warn!(
            %shard,
            "splitting a shard although a quorum of its nodes hasn't copied the latest writes in time; requests for \
             the new shard wait until those copies finish"
        ),
        Notice::Diverged { shard, index, own, majority, held_by } => {
            metrics.state_replaced(*shard);
            let held_by = DisplayList(held_by.iter().map(|node| format!("n{node}")).collect());
            tracing::error!(
                %shard, %index, digest = %own, majority = %majority, %held_by,
                "a replica's state differs from that of a majority: it is discarded and copied from one of them"
            );
        }
        Notice::Disputed { shard, index, held } => {
            let held = DisplayList(held.iter().map(|(node, digest)| format!("n{node}: {digest}")).collect());
            tracing::error!(
                %shard, %index, %held,
                "replicas hold different states and no majority agrees on one: the shard serves no requests \
                 until one does; start its other nodes"
            );
        }
        Notice::DisputeResolved { shard } => {
            tracing::warn!(%shard, "a majority agrees with the replica's state: it is serving again");
        }

        Notice::Refused { from, shard, reason } => {
            let what = shard.map_or_else(|| "the map, or several shards".to_owned(), |shard| format!("shard {shard}"));
            if reason.may_follow_a_change() {
                peering.refused_messages.record_mismatch(*from, *reason, &what, view.map_version(), metrics);
            } else {
                peering.refused_messages.record(*from, *reason, &what, metrics);
            }
        }

        Notice::RolledBack { leader, shard } => {
            tracing::error!(%leader, %shard, "the log is missing entries that this node has acknowledged to a leader");
        }

        Notice::WritesHeld { micros, is_for_backup } => metrics.snapshots.writes_held(*micros, *is_for_backup),
        Notice::SnapshotLost(loss) => {
            metrics.snapshots.lost(*loss);
            tracing::debug!(reason = loss.name(), "a reader's snapshot is lost");
        }

        Notice::LogStalled => {
            tracing::error!("the log's disk is unresponsive; transferring leaderships");
        }
        Notice::LogResumed => tracing::info!("the log's disk is responsive again"),
        Notice::Slow(reason) => {
            tracing::warn!(%reason, "most of this node's partners find it slow; transferring leaderships");
        }
        Notice::Recovered => tracing::info!("this node is keeping up with its partners again, and accepts leaderships"),
        Notice::DiskLow { free_bytes } => {
            tracing::error!(
                free_bytes,
                "puts are refused: the remaining disk space is reserved for deletes, and for the compactions that \
                 free deleted keys; delete keys or enlarge the disk"
            );
        }
        Notice::DiskEnough { free_bytes } => {
            tracing::info!(free_bytes, "the disk has free space again; accepting puts");
        }
    }
}
