//! Tests what happens when other events occur in the middle of a backup or restore. The command is stalled by making
//! the object store hang.

use std::time::Duration;

use kv_client::admin::backup_calls::Nodes;
use kv_core::{
    backup::{BackupStep, Call, CutId},
    types::{NodeId, ShardId},
};
use kv_proto::v1::{NoteRestoreRequest, RestoreProgress, backup_client::BackupClient};
use kv_server::testing::TestCluster;
use nix::sys::signal::Signal;
use tonic::transport::Endpoint;

use super::s3::{Fault, S3, URL};
use crate::cli_data::{Cluster, Running, block_until, json};

pub(super) fn spawn_until_stalled(s3: &S3, cluster: &Cluster, command: &str, request: &str, after: usize) -> Running {
    s3.inject_fault(request, after, Fault::Hang);
    let running = cluster.spawn(&format!("{command} {URL}"), None);
    block_until(|| s3.has_faulted());
    running
}

#[track_caller]
pub(super) fn assert_exits_with(running: Running, code: i32, cause: &str) {
    let end = running.wait_for_exit();
    assert_eq!(end.0, code, "{end:?}");
    assert!(end.1.contains(cause), "{end:?}");
}

#[test]
fn a_backup_holds_the_lock_until_it_is_interrupted_or_dead_for_a_minute() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 10);
    let first = spawn_until_stalled(&s3, &cluster, "backup", "PUT files/", 1);
    cluster.kv(&format!("backup {URL}")).fails(5, "another backup is writing");
    first.signal(Signal::SIGINT);
    assert_exits_with(first, 1, "No backup was made");
    assert_eq!((cluster.backups(URL), s3.count("running/")), (0, 0));

    drop(spawn_until_stalled(&s3, &cluster, "backup", "PUT files/", 0));
    s3.heal();
    cluster.kv(&format!("backup {URL}")).fails(5, "a minute if it was killed");
    s3.advance_minutes(1);
    cluster.ok(&format!("backup {URL} --keep 1"));
    assert!(cluster.ok(&format!("backup verify {URL}")).ends_with(": 100 keys\n"));
}

#[test]
#[ignore = "slow"]
fn a_backup_outlives_the_nodes_that_it_reads() {
    let s3 = S3::start();
    let mut cluster = s3.serve(Cluster::of(TestCluster::start_with(3, None, |config| config.shards = 6)));
    cluster.fill(100, 10);
    let backup = spawn_until_stalled(&s3, &cluster, "backup", "PUT files/", 0);
    (1..=3).for_each(|node| cluster.nodes.kill(node).unwrap());
    (2..=3).for_each(|node| cluster.nodes.restart(node).unwrap());
    s3.heal();
    assert_exits_with(backup, 0, "");
    assert!(cluster.ok(&format!("backup verify {URL}")).ends_with(": 100 keys\n"));
}

#[test]
#[ignore = "slow"]
fn a_backup_does_not_wait_for_a_partitioned_node_to_time_out() {
    let cluster = Cluster::of(TestCluster::start_with(3, None, |config| config.shards = 3));
    let url = cluster.path("store");
    cluster.nodes.partition(&[1, 2], &[3]).unwrap();
    cluster.fill(100, 10);

    let began = std::time::Instant::now();
    cluster.back_up(&url);
    assert!(began.elapsed().as_micros() < kv_core::backup::OFFER_ANSWER_MICROS.into());
    assert!(cluster.ok(&format!("backup verify {url}")).ends_with(": 100 keys\n"));
}

#[tokio::test]
async fn the_steps_of_a_backup_never_reach_a_new_cluster_at_the_same_address() {
    let mut cluster = TestCluster::start(1).await.unwrap();
    let nodes = Nodes::of(&cluster.client().await.unwrap()).await.unwrap();
    let prepare = async || {
        let call = Call { node: NodeId(1), shard: ShardId(1), step: BackupStep::Prepare };
        nodes.run(CutId(1), vec![call], Duration::from_mins(1)).await.remove(0).1
    };
    prepare().await.unwrap();

    cluster.kill(1).unwrap();
    std::fs::remove_dir_all(cluster.data(1)).unwrap();
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();

    assert!(prepare().await.is_err());
    let error = prepare().await.unwrap_err();
    assert!(error.message().contains("another cluster"), "{error}");
}

/// Returns the first S3 request that a restore makes for the files of `shard`. The store must hold only one backup. A
/// restore makes this request twice: once to verify the shard, and once to restore it.
fn lookup_of_shard(s3: &S3, shard: usize) -> String {
    let manifest = json(&String::from_utf8(s3.read(&s3.names("backups/")[0])).unwrap());
    format!("HEAD files/{}", manifest["shards"][shard]["files"][0]["name"].as_str().unwrap())
}

/// Backs up a cluster and restores it into a new one, interrupting the restore before the last shard. Returns the
/// backup's contents and the partially restored cluster.
fn half_restored(s3: &S3) -> (Vec<String>, Cluster) {
    let old = s3.serve(Cluster::start());
    let new = s3.serve(Cluster::start());
    old.fill(100, 10);
    old.ok(&format!("backup {URL}"));
    let restore = spawn_until_stalled(s3, &new, "restore --jobs 1", &lookup_of_shard(s3, 3), 1);
    restore.signal(Signal::SIGINT);
    assert_exits_with(restore, 1, "The same command goes on with it");
    s3.heal();
    (old.content(), new)
}

#[test]
#[ignore = "slow"]
fn an_interrupted_restore_blocks_clients_and_resumes_after_a_split_and_a_restart() {
    let s3 = S3::start();
    let (content, mut new) = half_restored(&s3);
    block_until(|| new.kv("shard split 3").code == 0);
    new.nodes.kill(1).unwrap();
    new.nodes.restart(1).unwrap();
    block_until(|| new.kv("status").out.contains("no key is served until backup"));
    // The split may still be in progress, in which case `status` first reports that the new shard has no leader.
    block_until(|| {
        let ran = new.kv("status --wait 0");
        assert_eq!(ran.code, 6, "{ran:?}");
        ran.err.contains("the cluster was still closed")
    });
    assert!(new.kv("doctor").out.contains("is restored [restore]"));
    for line in ["get key-1", "get key-2 --consistency stale", "put key-3 early", "export"] {
        block_until(|| {
            let ran = new.kv(&format!("{line} --timeout 300ms"));
            assert_ne!(ran.code, 0, "{ran:?}");
            ran.err.contains("a restore is under way")
        });
    }
    new.kv(&format!("backup {URL}")).fails(2, "a restore is under way");
    assert!(!new.ok(&format!("restore {URL}")).contains("100 keys"), "it begins anew");
    assert_eq!(new.content(), content);
}

#[test]
fn a_restore_resumes_a_shard_that_later_shards_have_overtaken() {
    let s3 = S3::start();
    let old = s3.serve(Cluster::start());
    let new = s3.serve(Cluster::start());
    old.fill(100, 10);
    old.ok(&format!("backup {URL}"));

    // The first data shard hangs while the last one is being read.
    let restore = spawn_until_stalled(&s3, &new, "restore", &lookup_of_shard(&s3, 1), 1);
    block_until(|| s3.requests(&lookup_of_shard(&s3, 3)) == 2);
    restore.signal(Signal::SIGTERM);
    assert_exits_with(restore, 1, "The same command goes on with it");

    s3.heal();
    assert_eq!(new.ok(&format!("restore {URL}")), "OK  100 keys written\n");
    assert_eq!(new.content(), old.content());
}

#[test]
fn a_backup_sends_again_what_the_store_has_lost_before_its_manifest() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 10);
    let backup = spawn_until_stalled(&s3, &cluster, "backup", "PUT hashes/", 0);
    s3.write(&s3.names("files/")[0], None);
    s3.heal();
    assert_exits_with(backup, 0, "");
    assert!(cluster.ok(&format!("backup verify {URL}")).ends_with(": 100 keys\n"));
}

/// Checks that SIGTERM stops a restore before its first write even when it runs as PID 1, as in a container. Requires
/// root or unprivileged user namespaces, and is skipped otherwise.
#[test]
#[cfg(target_os = "linux")]
fn a_restore_that_is_the_first_process_of_a_container_stops_before_it_writes() {
    let unshare = || {
        let mut unshare = std::process::Command::new("unshare");
        unshare.args(["--user", "--map-root-user", "--pid", "--kill-child"]);
        unshare
    };
    if !unshare().arg("true").output().is_ok_and(|ran| ran.status.success()) {
        return eprintln!("not tried: this user can't make a namespace of processes");
    }
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.ok("put order old");
    cluster.ok(&format!("backup {URL}"));
    cluster.ok("put order new");

    s3.inject_fault("GET files/", 0, Fault::Hang);
    let mut job = unshare();
    job.args([env!("CARGO_BIN_EXE_kv"), "restore", URL, "--prefix=", "--yes", "--endpoints", &cluster.nodes.url()]);
    let child = job.envs(cluster.variables.clone()).spawn().unwrap();
    let mut job = Running { child, lines: std::sync::mpsc::channel().1 };
    block_until(|| s3.has_faulted());

    let parent = format!("PPid:\t{}\n", job.child.id());
    let is_first = |process: &std::fs::DirEntry| {
        std::fs::read_to_string(process.path().join("status")).is_ok_and(|status| status.contains(&parent))
    };
    let first = std::fs::read_dir("/proc").unwrap().flatten().find(is_first).unwrap().file_name();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(first.to_str().unwrap().parse().unwrap()), Signal::SIGTERM)
        .unwrap();
    block_until(|| job.child.try_wait().unwrap().is_some());
    assert_eq!(job.child.wait().unwrap().code(), Some(143));
    assert_eq!(cluster.ok("get order"), "new");
}

#[test]
#[ignore = "slow"]
fn an_interrupted_restore_takes_no_other_backup_and_can_be_cancelled() {
    let s3 = S3::start();
    let (content, new) = half_restored(&s3);
    let (_other, url) = super::backed_up();
    new.kv(&format!("restore {url}")).fails(2, "restoring another backup");
    assert!(new.ok("restore --cancel").contains("is cancelled"));
    assert!(new.ok("restore --cancel").contains("no restore"));
    assert!((1..100).contains(&new.content().len()));
    new.ok("del --all-keys --yes");
    new.ok(&format!("restore {URL}"));
    assert_eq!(new.content(), content);
}

#[test]
fn a_write_between_the_first_check_and_closing_is_kept_and_aborts_the_restore() {
    let s3 = S3::start();
    let old = s3.serve(Cluster::start());
    let new = s3.serve(Cluster::start());
    old.fill(100, 10);
    old.ok(&format!("backup {URL}"));
    let id = json(&old.ok(&format!("backup list {URL} -o json")))["backups"][0]["id"].as_str().unwrap().to_owned();
    // Simulate a restore that found the cluster empty and was killed before it closed any shard to clients.
    record_restore(&new, 0, RestoreProgress { number: 1, backup: u64::from_str_radix(&id, 16).unwrap(), progress: 0 });
    new.ok("put key-1 acknowledged");
    new.kv(&format!("restore {URL}")).fails(2, "is not empty");
    assert_eq!((new.ok("get key-1").trim(), new.content().len()), ("acknowledged", 1));
    new.ok("put key-2 open");
}

#[test]
fn a_resumed_restore_gives_all_keys_of_a_topic_the_same_id() {
    let s3 = S3::start();
    let old = s3.serve(Cluster::start());
    let new = s3.serve(Cluster::start());
    block_until(|| old.kv("topic create jobs --partitions 16").code == 0);
    old.ok(&format!("backup {URL}"));

    let restore = spawn_until_stalled(&s3, &new, "restore --jobs 1", &lookup_of_shard(&s3, 3), 1);
    restore.signal(Signal::SIGINT);
    assert_exits_with(restore, 1, "The same command goes on with it");
    s3.heal();
    new.ok(&format!("restore {URL}"));
    new.ok("topic show jobs");
    assert_ne!(new.ok("get topics/jobs/settings"), old.ok("get topics/jobs/settings"));

    // A restore that release 0.1.7 started has written topics with their old ids, so the rest must keep them too.
    let upgraded = s3.serve(Cluster::start());
    let backup = u64::from_str_radix(&old.ids(URL)[0], 16).unwrap();
    record_restore(&upgraded, 0, RestoreProgress { number: 1, backup, progress: 0 });
    upgraded.ok(&format!("restore {URL}"));
    assert_eq!(upgraded.content(), old.content());
}

#[test]
fn a_shard_is_opened_although_the_meta_shard_knows_of_no_restore() {
    let cluster = Cluster::start();
    (0..2).for_each(|progress| record_restore(&cluster, 1, RestoreProgress { number: 1, backup: 7, progress }));
    block_until(|| cluster.kv("export --no-snapshot --timeout 300ms").err.contains("kv restore --cancel"));
    assert_ne!(cluster.kv("export --timeout 300ms").code, 0);
    cluster.kv("status --wait 0").fails(6, "kv restore --cancel");
    assert!(cluster.ok("restore --cancel").contains("is cancelled"));
    cluster.ok("status --wait 1m");
    cluster.fill(100, 10);
}

/// Sets the restore progress stored in one shard of a single-node cluster, by calling the backup API directly. The
/// other shards are left untouched.
fn record_restore(cluster: &Cluster, shard: u64, restore: RestoreProgress) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let address = cluster.nodes.url().replace("kv://", "http://");
    let request = NoteRestoreRequest { shard, restore: Some(restore), floor: 0 };
    let channel = runtime.block_on(Endpoint::from_shared(address).unwrap().connect()).unwrap();
    block_until(|| runtime.block_on(BackupClient::new(channel.clone()).note_restore(request)).is_ok());
}

#[test]
#[ignore = "slow"]
fn keep_leaves_a_backup_that_is_being_restored_for_two_days() {
    let s3 = S3::start();
    let old = s3.serve(Cluster::start());
    let new = s3.serve(Cluster::start());
    old.fill(100, 10);
    old.ok(&format!("backup {URL}"));
    drop(spawn_until_stalled(&s3, &new, "restore", "HEAD files/", 0));
    s3.heal();
    for (minutes, backups) in [(47 * 60, 2), (60, 1)] {
        s3.advance_minutes(minutes);
        old.ok(&format!("backup {URL} --keep 1"));
        assert_eq!(old.ok(&format!("backup verify {URL}")).lines().count(), backups);
    }
    assert_eq!(s3.count("running/"), 0);

    s3.inject_fault("PUT ", 0, Fault::Reject);
    let read_only = new.kv(&format!("restore {URL}"));
    assert_eq!(read_only.code, 0, "{read_only:?}");
    assert!(read_only.err.contains("could remove this backup"), "{read_only:?}");
}

#[test]
fn a_backup_removed_during_verification_is_not_reported_as_corrupt() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 10);
    cluster.ok(&format!("backup {URL}"));
    let verify = spawn_until_stalled(&s3, &cluster, "backup verify", "HEAD files/", 0);
    // An encrypted backup can't reuse unencrypted files, so all the old files are pruned.
    cluster.ok(&format!("backup {URL} --keep 1 --encrypt-to {}", cluster.identity("identity").1));
    s3.heal();
    assert_exits_with(verify, 0, "was removed meanwhile");
}

#[test]
#[ignore = "slow"]
fn a_backup_removed_during_a_read_is_not_reported_as_corrupt() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 10);
    for (command, lookups) in [("backup scan", 0), ("backup scan", 1), ("backup verify --at newest", 0)] {
        let id = cluster.back_up(URL);
        let reading = spawn_until_stalled(&s3, &cluster, command, &lookup_of_shard(&s3, 1), lookups);
        cluster.ok(&format!("backup remove {URL} {id}"));
        s3.heal();
        assert_exits_with(reading, 5, "was removed meanwhile");
    }

    let id = cluster.back_up(URL);
    let listing = spawn_until_stalled(&s3, &cluster, "backup list", "GET backups/", 0);
    cluster.ok(&format!("backup remove {URL} {id}"));
    s3.heal();
    assert_exits_with(listing, 0, "");
}
