//! Triggers the doctor's findings on real nodes. Findings about backups and restores are covered by the tests of the
//! `kv` CLI.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    time::{Duration, SystemTime},
};

use futures_util::future::join_all;
use kv_client::{
    Client, NodeId,
    admin::doctor::{Finding, Severity},
};
use kv_core::settings::Settings;
use kv_proto::v1::{NoteBackupRequest, StatusRequest, backup_client::BackupClient, cluster_client::ClusterClient};
use kv_server::{
    testing::{TestCluster, until},
    tls::NODE_NAME,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    support::{metric, random_value, start_cluster},
    tls::support::generate_certificate,
};

/// Runs the `kv doctor` checks once, and returns the finding that has the given `id` and a description containing
/// `words`. If there is no match, returns all findings as the error.
pub(crate) async fn try_find_finding(client: &Client, id: &str, words: &str) -> Result<Finding, Vec<Finding>> {
    let findings = client.admin().checkup().await.unwrap().findings;
    assert!(findings.is_sorted_by(|one, next| one.severity >= next.severity), "{findings:?}");
    findings.iter().find(|finding| finding.id == id && finding.what.contains(words)).cloned().ok_or(findings)
}

pub(crate) async fn wait_for_finding(client: &Client, id: &str, words: &str) -> Finding {
    until(async || try_find_finding(client, id, words).await).await
}

/// Waits until the `kv doctor` checks report no findings. Ignores the `file-limit` finding if the test machine's open
/// file limit can't be raised far enough.
async fn until_healthy(client: &Client) {
    let limit = getrlimit(Resource::Nofile);
    let has_files = limit.maximum >= Some(16_384)
        && setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).is_ok();
    until(async || {
        let mut findings = client.admin().checkup().await.unwrap().findings;
        findings.retain(|finding| has_files || finding.id != "file-limit");
        if findings.is_empty() { Ok(()) } else { Err(findings) }
    })
    .await;
}

#[tokio::test]
async fn a_healthy_cluster_has_no_finding_and_each_one_goes_with_its_cause() {
    let mut cluster = start_cluster(3, 2, |_| {}).await;
    let client = cluster.client().await.unwrap();
    let admin = client.admin();
    let faults = cluster.faults(2).unwrap().clone();
    until_healthy(&client).await;

    faults.advance_clock(Duration::from_secs(630));
    wait_for_finding(&client, "clocks", "10 minutes on node 2").await;
    faults.advance_clock(Duration::ZERO);
    faults.fill_disk(true);
    wait_for_finding(&client, "disk-full", "node 2").await;
    faults.fill_disk(false);
    until(async || admin.set("repair-paused", "true").await.and(admin.hold_upgrade().await)).await;
    wait_for_finding(&client, "repairs-off", "").await;
    wait_for_finding(&client, "versions", "held at level 7").await;
    until(async || admin.unset("repair-paused").await.and(admin.finish_upgrade().await)).await;
    cluster.partition(&[1], &[2]).unwrap();
    wait_for_finding(&client, "links", "can't reach node").await;
    cluster.heal();

    cluster.server(3).unwrap().announce_shutdown();
    wait_for_finding(&client, "node-unready", "node 3").await;
    cluster.kill(3).unwrap();
    wait_for_finding(&client, "node-silent", "node 3").await;
    wait_for_finding(&client, "no-failure-tolerated", "").await;
    cluster.kill(2).unwrap();
    assert!(wait_for_finding(&client, "no-leader", "shards 1, 2 and meta").await.advice.contains("recover"));
    wait_for_finding(&client, "replicas-missing", "3 shards").await;
    (2..=3).for_each(|node| cluster.restart(node).unwrap());
    until_healthy(&client).await;
    until(async || admin.drain(NodeId(3)).await).await;
    wait_for_finding(&client, "change-stuck", "add a node").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn two_zones_a_slow_disk_a_stalled_one_and_a_corrupt_replica_are_found() {
    let cluster = start_cluster(3, 1, |config| config.zone = format!("z{}", config.node.0 % 2)).await;
    let client = cluster.client().await.unwrap();
    let after_a_write = async |id, words| {
        // The injected fault may make this write fail.
        let _any = client.put("key", "value").await;
        try_find_finding(&client, id, words).await
    };
    wait_for_finding(&client, "zones", "shards 1 and meta").await;
    cluster.faults(2).unwrap().slow_log(Duration::from_millis(120));
    until(async || after_a_write("slow-syncs", " 2").await).await;
    cluster.faults(2).unwrap().stall_log();
    until(async || after_a_write("disk-stalled", "node 2").await).await;
    let detail = client.detailed_status().await.unwrap();
    assert_eq!(detail.layout.tolerance.node_failures, 0);
    assert_eq!(detail.shards_that_need(NodeId(1)).len(), detail.layout.shards.len());
    cluster.faults(2).unwrap().resume_log();
    cluster.faults(3).unwrap().panic_in_lookup();
    until(async || client.delete("absent").await).await;
    wait_for_finding(&client, "replica-damaged", "shard 1 on node 3").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_hot_key_and_data_that_outgrow_their_disk_without_a_backup_are_found() {
    let cluster = start_cluster(1, 4, |config| {
        config.settings.silence_ticks = 2;
        config.settings.checkpoint_ticks = 4;
        config.faults.limit_disk(1 << 30);
    });
    let cluster = cluster.await;
    let client = cluster.client().await.unwrap();
    let growing = until(async || {
        client.put(fastrand::u64(..).to_string(), vec![0; 100_000]).await.unwrap();
        try_find_finding(&client, "backup", "never")
            .await
            .and(try_find_finding(&client, "capacity", "runs out on node 1").await)
    });
    assert!(growing.await.advice.contains("for the next 90 days"));
    until(async || {
        join_all((0..500).map(|_| client.get("hot").into_future())).await;
        try_find_finding(&client, "hot-shard", "of all operations").await
    })
    .await;
}

#[tokio::test]
async fn a_backup_under_a_fast_clock_does_not_pass_for_a_fresh_one() {
    let cluster = start_cluster(1, 1, |_| {}).await;
    let client = cluster.client().await.unwrap();
    let node = BackupClient::connect(format!("http://{}", cluster.addresses(1).unwrap().client)).await.unwrap();
    let record_backup = async || node.clone().note_backup(NoteBackupRequest::default()).await;

    cluster.faults(1).unwrap().advance_clock(Duration::from_hours(30 * 24));
    until(record_backup).await;
    cluster.faults(1).unwrap().advance_clock(Duration::ZERO);
    wait_for_finding(&client, "backup", "in the future").await;
    until(async || metric(&cluster, 1, "kv_cluster_backup_age_seconds").await > 26.0 * 3_600.0).await;

    until(record_backup).await;
    until(async || try_find_finding(&client, "backup", "").await.is_err()).await;
}

#[tokio::test]
async fn a_node_that_is_killed_again_and_again_is_found() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    for _ in 0..4 {
        cluster.kill(1).unwrap();
        cluster.restart(1).unwrap();
    }
    cluster.ready().await.unwrap();

    let client = cluster.client().await.unwrap();
    wait_for_finding(&client, "restarts", "node 1: 4 in the last 15 minutes, most often because it was killed").await;
    until(async || metric(&cluster, 1, r#"kv_recent_disruptions{cause="killed",kind="restart"}"#).await == 4.0).await;
}

/// Starts a single node that has too little disk space to compact its only shard. The shard has 2 MB of checkpoint
/// files, but only 1 MB is free beyond the default disk reserve. The node's `limits` file is removed, to simulate an
/// upgrade from an older release that reserved no space for compactions.
async fn node_without_compaction_headroom(is_turned_off: bool) -> (TestCluster, Client) {
    let mut cluster = start_cluster(1, 1, |config| {
        config.settings.checkpoint_ticks = 4;
        config.merge_room = is_turned_off.then_some(false);
    })
    .await;
    let client = cluster.client().await.unwrap();
    for key in ["a", "b"] {
        client.put(key, random_value(key, 1_000_000)).await.unwrap();
    }
    until(async || metric(&cluster, 1, "kv_disk_merge_bytes").await >= 2e6).await;

    // Simulate an upgrade from an older release, which didn't write the `limits` file that records the headroom it
    // kept.
    let limits = cluster.data(1).join("limits");
    until(async || limits.exists()).await;
    cluster.kill(1).unwrap();
    fs::remove_file(limits).unwrap();
    leave_1_mb(&cluster);
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();
    let client = cluster.client().await.unwrap();
    (cluster, client)
}

fn leave_1_mb(cluster: &TestCluster) {
    cluster.faults(1).unwrap().limit_disk(Settings::default().disk_reserve_bytes + 1_000_000);
}

/// Temporarily lifts the simulated disk size limit of node 1. Restores the limit once `kv doctor` no longer reports too
/// little space for compactions (the `merge-room` finding).
async fn free_space_temporarily(cluster: &TestCluster, client: &Client) {
    cluster.faults(1).unwrap().limit_disk(0);
    until(async || try_find_finding(client, "merge-room", "").await.is_err()).await;
    leave_1_mb(cluster);
}

#[tokio::test]
#[ignore = "slow"]
async fn missing_compaction_headroom_is_a_warning_until_the_node_can_reserve_it() {
    let (cluster, client) = node_without_compaction_headroom(false).await;
    wait_for_finding(&client, "merge-room", "node 1").await;
    client.put("small", "value").await.unwrap();

    free_space_temporarily(&cluster, &client).await;
    wait_for_finding(&client, "disk-full", "node 1").await;
    try_find_finding(&client, "merge-room", "").await.unwrap_err();
}

#[tokio::test]
async fn a_node_with_an_explicit_reserve_keeps_no_compaction_headroom_and_is_a_warning() {
    let (cluster, client) = node_without_compaction_headroom(true).await;
    wait_for_finding(&client, "merge-room", "node 1").await;

    free_space_temporarily(&cluster, &client).await;
    wait_for_finding(&client, "merge-room", "node 1").await;
    client.put("small", "value").await.unwrap();
}

#[tokio::test]
async fn the_vitals_have_the_memory_of_the_key_index_and_its_limit() {
    let cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    cluster.client().await.unwrap().put("key", "value").await.unwrap();

    let address = cluster.addresses(1).unwrap().client;
    let node = ClusterClient::connect(format!("http://{address}")).await.unwrap();
    let vitals = until(async || {
        let status = node.clone().status(StatusRequest::default()).await.unwrap().into_inner();
        status.vitals.filter(|vitals| vitals.index_bytes > 0)
    })
    .await;

    let limit = metric(&cluster, 1, "kv_memory_index_filter_max_bytes").await;
    assert_eq!(vitals.index_bytes_max as f64, limit);
    assert!(vitals.index_bytes < vitals.index_bytes_max, "{vitals:?}");
}

#[tokio::test]
async fn a_certificate_is_a_warning_two_weeks_before_its_end_and_then_critical() {
    let mut files = None;
    let cluster = TestCluster::start_encrypted_with(1, None, |config| {
        config.shards = 1;
        files = config.tls.clone();
    });
    let cluster = cluster.await.unwrap();
    let files = files.unwrap();
    let client = cluster.client().await.unwrap();
    try_find_finding(&client, "certificates", "").await.unwrap_err();
    for (days, severity) in [(10, Severity::Warning), (2, Severity::Critical)] {
        let end = SystemTime::now() + Duration::from_secs(days * 86_400 + 7_200);
        let both = generate_certificate(cluster.certificates(), &[NODE_NAME, "127.0.0.1"], |params| {
            params.not_after = end.into()
        });
        [&files.certificate, &files.key].into_iter().for_each(|file| fs::write(file, &both).unwrap());
        assert_eq!(wait_for_finding(&client, "certificates", &format!("in {days} days")).await.severity, severity);
    }
}

#[tokio::test]
async fn a_low_limit_of_files_is_found() {
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -n 250 && exec \"$0\" playground --nodes 1", env!("CARGO_BIN_EXE_kv-server")]);
    // The playground exits when its stdin is closed.
    let mut playground = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(playground.stdout.take().unwrap()).lines().map(Result::unwrap);
    let address = lines.find_map(|line| Some(line.split_once("clients ")?.1.split(' ').next()?.to_owned())).unwrap();
    wait_for_finding(&Client::connect(&format!("kv://{address}")).await.unwrap(), "file-limit", "node 1: 250").await;
    playground.wait().unwrap();
}
