//! Tests the text that a metrics scrape returns.

use super::*;
use kv_core::{
    node::{FollowerStatus, NodeStatus, Role, ShardStatus, StallCause, WriteStall},
    types::{Epoch, LogIndex, NodeId, ReplicaId, Revision, Term},
};

fn leader() -> ShardStatus {
    let follower = |node, matched| FollowerStatus {
        replica: ReplicaId(node),
        node: NodeId(node),
        matched: LogIndex(matched),
        active: matched > 0,
        snapshot: false,
        snapshot_bytes: 0,
        snapshot_sent_bytes: 0,
    };

    ShardStatus {
        shard: ShardId(3),
        replica: ReplicaId(1),
        role: Role::Leader,
        is_learner: false,
        term: Term(2),
        vote: ReplicaId(1),
        leader: Some(NodeId(1)),
        commit: LogIndex(100),
        persisted: LogIndex(100),
        applied: LogIndex(100),
        first_index: LogIndex(1),
        last_index: LogIndex(100),
        last_term: Term(2),
        live: true,
        has_lost_state: false,
        quarantined: false,
        quarantine_reason: String::new(),
        arc: None,
        epoch: Epoch(1),
        revision: Revision(90),
        log_bytes: 1_000,
        table_bytes: 1_000,
        history_revisions: 70,
        catch_up_seconds: Some(3_600),
        is_catch_up_cut_short: false,
        deletion_bytes: 50,
        data_bytes: 1_000,
        checkpoint: None,
        confirmed: None,
        disputed: false,
        restoring: None,
        digest: None,
        waiting: 0,
        followers: vec![follower(2, 90), follower(5, 0)],
    }
}

fn report(shards: Vec<ShardStatus>) -> Report {
    let node = NodeStatus {
        slow: None,
        round_trips: vec![(NodeId(2), 300)],
        indivisible: Vec::new(),
        node: NodeId(1),
        shards,
        disk_full: false,
        is_short_of_headroom: false,
        usable_free_bytes: 0,
        log_stalled: false,
        write_stall: None,
        has_uncommitted_async: false,
        leased_reads: 0,
        delayed_writes: 0,
    };
    Report { node: Some(node), ..Report::default() }
}

fn has(text: &str, lines: &[&str]) {
    for line in lines {
        assert!(text.lines().any(|found| found == *line), "{line} is not in {text}");
    }
}

#[test]
fn two_nodes_have_separate_metrics() {
    let one = Metrics::new();
    let other = Metrics::new();
    one.record_turn(3, Duration::from_micros(60));
    one.peer_message_refused("it has no term");
    one.state_replaced(ShardId(3));
    one.peer_refused("REFUSAL_REASON_WIPED");
    one.record_log_sync(Duration::from_micros(700), 4, 4096);

    let text = one.render(&Report { log_written_bytes: 9_000, ..report(vec![leader()]) });
    has(
        &text,
        &[
            "kv_turns_total 1",
            "kv_shard_catch_up_seconds{shard=\"3\"} 3600",
            "kv_shard_deletion_bytes{shard=\"3\"} 50",
            "kv_shard_states_replaced_total{shard=\"3\"} 1",
            "kv_shard_marks_skipped_total{shard=\"3\"} 0",
            "kv_log_sync_seconds_bucket{le=\"0.001\"} 1",
            "kv_log_bytes 4096",
            "kv_peer_messages_refused_total{reason=\"it has no term\"} 1",
            "kv_peers_refused_total{reason=\"REFUSAL_REASON_WIPED\"} 1",
            "kv_peers_refused_total{reason=\"REFUSAL_REASON_NOT_A_MEMBER\"} 0",
            "# TYPE kv_log_written_bytes_total counter",
            "kv_log_written_bytes_total 9000",
        ],
    );

    has(&other.render(&Report::default()), &["kv_turns_total 0"]);
}

#[test]
fn each_follower_has_its_lag_as_long_as_this_node_leads_it() {
    let metrics = Metrics::new();
    let text = metrics.render(&report(vec![leader()]));
    has(
        &text,
        &[
            "kv_shard_follower_lag{node=\"2\",shard=\"3\"} 10",
            "kv_shard_follower_lag{node=\"5\",shard=\"3\"} 100",
            "kv_shard_followers_lag{shard=\"3\"} 100",
            "kv_shard_followers_silent{shard=\"3\"} 1",
        ],
    );
    let text = metrics.render(&report(vec![ShardStatus { followers: Vec::new(), ..leader() }]));
    assert!(!text.contains("kv_shard_follower_lag{"), "{text}");
    assert!(!metrics.render(&report(Vec::new())).contains("kv_shard_leads{"), "the replica has left");
}

#[test]
fn write_pauses_are_counted_by_cause_and_lost_snapshots_by_reason() {
    let metrics = Metrics::new();
    metrics.snapshots.writes_held(2_500, false);
    metrics.snapshots.writes_held(900, true);
    metrics.snapshots.lost(kv_core::snapshot::Loss::Disk);
    has(
        &metrics.render(&Report::default()),
        &[
            "kv_write_hold_seconds_bucket{cause=\"snapshot\",le=\"0.002\"} 0",
            "kv_write_hold_seconds_bucket{cause=\"snapshot\",le=\"0.003\"} 1",
            "kv_write_hold_seconds_bucket{cause=\"backup\",le=\"0.001\"} 1",
            "kv_snapshots_lost_total{reason=\"disk\"} 1",
            "kv_snapshots_lost_total{reason=\"memory\"} 0",
        ],
    );
}

#[test]
fn stalled_writes_and_an_unready_replica_name_their_cause_and_shard_while_they_last() {
    let metrics = Metrics::new();
    let mut stalled = Report { unready_replica: Some((ShardId(4), "has no known leader")), ..report(Vec::new()) };
    stalled.node.as_mut().unwrap().write_stall = Some(WriteStall { cause: StallCause::Wal, shard: ShardId(3) });
    has(
        &metrics.render(&stalled),
        &[
            r#"kv_writes_stalled{cause="wal",shard="3"} 1"#,
            r#"kv_replica_unready{reason="has no known leader",shard="4"} 1"#,
        ],
    );

    let healthy = metrics.render(&report(Vec::new()));
    assert!(!healthy.contains("kv_writes_stalled{"));
    assert!(!healthy.contains("kv_replica_unready{"));
}

#[test]
fn two_scrapes_differ_in_values_only() {
    let metrics = Metrics::new();
    let names = |text: String| -> Vec<String> {
        text.lines()
            .map(|line| if line.starts_with('#') { line } else { line.rsplit_once(' ').expect("a value").0 })
            .map(str::to_owned)
            .collect()
    };
    let shards: Vec<_> = (0..20).map(|id| ShardStatus { shard: ShardId(id), ..leader() }).collect();
    let before = names(metrics.render(&report(shards.clone())));
    metrics.record_turn(3, Duration::from_micros(60));
    metrics.requests.record_response(Method::Get, Duration::from_micros(60), None);
    assert_eq!(names(metrics.render(&report(shards))), before);
    assert!(before.len() > 600, "{before:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn process_metrics_have_the_usual_names() {
    let text = Metrics::new().render(&Report::default());
    for (name, least) in [
        ("process_cpu_seconds_total", 0.000_001),
        ("process_resident_memory_bytes", 100_000.0),
        ("process_start_time_seconds", 1_600_000_000.0),
        ("process_open_fds", 3.0),
        ("process_max_fds", 3.0),
        ("process_voluntary_context_switches_total", 0.0),
    ] {
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<f64>().ok());
        assert!(value.is_some_and(|value| value >= least), "{name}: {value:?}");
    }
}
