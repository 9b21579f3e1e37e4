//! Builds this node's status report for operators and for the web UIs of other nodes.

use kv_core::{
    cluster_settings::Setting,
    error::Error,
    node::{PlannerStatus, RepairHold, Role, SettingSync, ShardStatus},
};
use kv_proto::v1;

use super::settings;
use crate::{
    convert::{id_to_wire, slow_reason_to_wire},
    shared::Shared,
    support::open_files::open_files_max,
    telemetry::{metrics::process_usage, status::Report},
};

/// Returns this node's status. It includes key prefixes, which not every client is allowed to see.
///
/// # Errors
/// Fails if the event loop doesn't respond.
pub(crate) async fn node_status(shared: &Shared) -> Result<v1::StatusResponse, Error> {
    let report = shared.inbox.report(&shared.stop).await?;
    let map_version = shared.view.map_version().0;
    let unreached = shared.peering.contacts.unreachable_peers().into_iter();
    let unreached =
        unreached.map(|peer| v1::UnreachedPeer { node: peer.node.0, address: peer.address, reason: peer.reason });
    let settings = report.settings.unwrap_or_default();
    let record = shared.identity.cluster().map(|cluster| &cluster.record);

    Ok(v1::StatusResponse {
        cluster: shared.identity.cluster().map_or_default(|cluster| id_to_wire(cluster.id.0)),
        node: shared.identity.node().0,
        incarnation: id_to_wire(shared.identity.incarnation().0),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        map_version,
        uptime_ms: shared.lifecycle.uptime_micros() / 1_000,
        ready: report.ready,
        holds_level: report.policy.as_ref().is_some_and(|policy| policy.holds_level),
        shards: report.shards().iter().map(shard_status).collect(),
        log_bytes: report.log_bytes,
        disk_free_bytes: report.disk_free_bytes,
        requests_outstanding: report.requests_outstanding as u64,
        snapshots: Some(report.snapshots.open.max(report.snapshots.pinned_cuts) as u32),
        usage: Some(v1::Usage {
            log_syncs: report.log_syncs,
            log_written_bytes: report.log_written_bytes,
            process: process_usage::of_this_process(),
        }),
        commit: option_env!("KV_COMMIT").unwrap_or_default().to_owned(),
        caught_up: Some(report.caught_up),
        room_bytes: report.node.as_ref().map(|node| node.usable_free_bytes),
        outlook: report.planner.as_ref().map(|planned| outlook(planned, &settings)),
        replication: settings.value(Setting::Replication) as u32,
        founded_shards: record.map_or(0, |record| record.shards),
        unreached: unreached.collect(),
        unready_reason: shared.lifecycle.unready().unwrap_or_default(),
        backups: report.backups.map(kv_proto::convert::notes_to_wire),
        settings: report
            .settings
            .zip(shared.view.map())
            .map_or_default(|(all, map)| settings::to_wire(&all, map.map())),
        settings_version: settings.of_cluster().version(),
        vitals: Some(vitals(shared, &report)),
        // While the host is still starting, at least one more member will follow.
        host_members: 1 + shared.extra_members().count() as u32 + u32::from(!shared.host.has_started()),
    })
}

fn vitals(shared: &Shared, report: &Report) -> v1::Vitals {
    v1::Vitals {
        clock_ms: shared.faults.time_of_day().as_millis() as u64,
        open_files: process_usage::files().map_or(0, |(open, _)| open),
        open_files_max: open_files_max(),
        certificate_days: shared.security.tls.as_ref().map(|tls| tls.days_left()),
        disk_full: report.node.as_ref().is_some_and(|node| node.disk_full),
        log_stalled: report.node.as_ref().is_some_and(|node| node.log_stalled),
        write_stall: report.node.iter().filter_map(|node| node.write_stall).map(|stall| stall.to_string()).collect(),
        slow_reason: slow_reason_to_wire(report.node.as_ref().and_then(|node| node.slow)).into(),
        is_distant: report.is_distant,
        loop_cores: report.loop_cores,
        indivisible_shards: report.node.iter().flat_map(|node| &node.indivisible).map(|shard| shard.0).collect(),
        index_bytes: report.index_bytes,
        index_bytes_max: report.index_bytes_max,
        lacks_merge_room: report.node.as_ref().is_some_and(|node| node.is_short_of_headroom),
        lost_file: shared.guard.last_loss().unwrap_or_default(),
        lacks_files: shared.guard.has_missing_files(),
        ..shared.vitals.to_wire()
    }
}

fn outlook(planner: &PlannerStatus, settings: &SettingSync) -> v1::Outlook {
    let hold = match planner.hold {
        None => v1::RepairHold::Unspecified,
        Some(RepairHold::Replacing) => v1::RepairHold::Replacing,
        Some(RepairHold::ZoneSilent) => v1::RepairHold::ZoneSilent,
        Some(RepairHold::ManySilent) => v1::RepairHold::ManySilent,
        Some(RepairHold::Paused) => v1::RepairHold::Paused,
    };
    v1::Outlook {
        silent: planner.silent.iter().map(|&(node, minutes)| v1::SilentNode { node: node.0, minutes }).collect(),
        hold: hold.into(),
        repair_minutes: settings.value(Setting::RepairMinutes) as u32,
        split_bytes: planner.split_bytes,
        oversized: planner.oversized.iter().map(|shard| shard.0).collect(),
        shards_min: planner.shards_min as u64,
        gathers_leaders: planner.gathers_leaders,
        is_reordering: planner.is_reordering,
    }
}

fn describe_problem(shard: &ShardStatus) -> String {
    if shard.quarantined {
        format!("out of service: {}", shard.quarantine_reason)
    } else if shard.has_lost_state {
        "its state is lost, and it is waiting for a copy from another replica; if none has one, stop all nodes and \
         restore a copy with `kv-server recover`, which without a copy starts this shard empty"
            .to_owned()
    } else if shard.disputed {
        "replicas hold different states and no majority agrees on one; the shard serves no requests until one does"
            .to_owned()
    } else {
        String::new()
    }
}

fn shard_status(shard: &ShardStatus) -> v1::ShardStatus {
    let role = match shard.role {
        _ if shard.quarantined => v1::ReplicaRole::Quarantined,
        Role::Leader => v1::ReplicaRole::Leader,
        Role::Follower if shard.is_learner => v1::ReplicaRole::Learner,
        Role::Follower => v1::ReplicaRole::Follower,
        Role::Candidate | Role::PreCandidate => v1::ReplicaRole::Candidate,
    };

    v1::ShardStatus {
        shard: shard.shard.0,
        replica: shard.replica.0,
        role: role.into(),
        term: shard.term.0,
        leader: shard.leader.map_or(0, |node| node.0),
        commit: shard.commit.0,
        applied: shard.applied.0,
        last: shard.last_index.0,
        checkpoint: shard.checkpoint.map_or(0, |index| index.0),
        log_bytes: shard.log_bytes as u64,
        table_bytes: shard.table_bytes as u64,
        revision: shard.revision.0,
        verified: shard.live,
        followers: shard
            .followers
            .iter()
            .map(|follower| v1::FollowerStatus {
                replica: follower.replica.0,
                node: follower.node.0,
                matched: follower.matched.0,
                active: follower.active,
                snapshot: follower.snapshot,
                snapshot_bytes: follower.snapshot_bytes,
                snapshot_sent_bytes: follower.snapshot_sent_bytes,
            })
            .collect(),
        trouble: describe_problem(shard),
        data_bytes: Some(shard.data_bytes),
        restoring: shard.restoring,
        catch_up_seconds: shard.catch_up_seconds,
        is_catch_up_cut_short: shard.is_catch_up_cut_short,
        deletion_bytes: shard.deletion_bytes,
    }
}
