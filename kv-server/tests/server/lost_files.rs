//! Tests nodes whose files are deleted, replaced or truncated by another program while the nodes are running,
//! and nodes that start with files that are not their own or not private.

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use kv_client::{Client, Durability, NodeId, admin::doctor::Severity};
use kv_server::{
    Ending, Failure, Trouble,
    disk::DataDirectory,
    testing::{TestCluster, until},
};

use crate::{
    doctor::wait_for_finding,
    recovery::{assert_output, recover},
    support::{data_files, files, metric, random_value, read_all, start_cluster, write_all},
};

const FIRST_SEGMENT: &str = "log/00000000000000000001.log";

fn for_each_segment(cluster: &TestCluster, harm: impl Fn(&Path)) {
    let all = cluster.nodes().flat_map(|node| files(&cluster.data(node).join("log")));
    all.filter(|path| path.extension().is_some_and(|it| it == "log")).for_each(|path| harm(&path));
}

async fn until_repaired(cluster: &TestCluster) {
    for node in cluster.nodes() {
        until(async || metric(cluster, node, "kv_files_lost_total").await > 0.0).await;
        until(async || metric(cluster, node, "kv_files_missing").await == 0.0).await;
    }
}

async fn crash_and_restart(cluster: &mut TestCluster) -> Client {
    let nodes: Vec<_> = cluster.nodes().collect();
    nodes.iter().for_each(|node| cluster.kill(*node).unwrap());
    nodes.iter().for_each(|node| cluster.restart(*node).unwrap());
    cluster.ready().await.unwrap();
    cluster.client().await.unwrap()
}

/// Writes to a three-node cluster, calls `harm` to damage every WAL segment, and writes again. Checks that `kv doctor`
/// reports the lost files with a message containing `words`, and that all writes survive a crash once the nodes have
/// repaired the files.
async fn survives(harm: impl Fn(&Path), words: &str) {
    let mut cluster = start_cluster(3, 2, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..10).await;

    for_each_segment(&cluster, harm);
    client.put("key-10", "value-10").deadline(Duration::from_secs(100)).await.unwrap();
    until_repaired(&cluster).await;
    wait_for_finding(&client, "files-lost", words).await;

    write_all(&client, 11..20).await;
    read_all(&crash_and_restart(&mut cluster).await, 0..20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn segments_that_are_deleted_on_all_nodes_are_written_back() {
    survives(|path| fs::remove_file(path).unwrap(), "was deleted").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn segments_that_are_rotated_on_all_nodes_are_written_back() {
    let rotate = |path: &Path| {
        fs::hard_link(path, path.with_extension("log.1")).unwrap();
        fs::write(path.with_extension("empty"), "").unwrap();
        fs::rename(path.with_extension("empty"), path).unwrap();
    };
    survives(rotate, "was replaced").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn segments_that_are_truncated_on_all_nodes_are_replaced_by_checkpoints() {
    survives(|path| fs::write(path, "").unwrap(), "was truncated").await;
}

#[tokio::test]
async fn an_older_copy_that_is_written_over_the_log_loses_nothing() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let segment = cluster.data(1).join(FIRST_SEGMENT);
    let older = fs::read(&segment).unwrap();
    write_all(&cluster.client().await.unwrap(), 0..10).await;

    fs::write(&segment, older).unwrap();
    until_repaired(&cluster).await;
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
async fn a_node_that_is_stopped_right_after_a_deletion_starts_again() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    write_all(&cluster.client().await.unwrap(), 0..10).await;

    for name in [FIRST_SEGMENT, "identity"] {
        fs::remove_file(cluster.data(1).join(name)).unwrap();
    }
    cluster.server(1).unwrap().shutdown();
    cluster.server(1).unwrap().ended().await;
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_is_stopped_right_after_a_truncation_starts_again() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    write_all(&cluster.client().await.unwrap(), 0..10).await;

    fs::write(cluster.data(1).join(FIRST_SEGMENT), "").unwrap();
    cluster.server(1).unwrap().shutdown();
    cluster.server(1).unwrap().ended().await;
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
async fn a_directory_that_is_moved_away_and_back_keeps_the_writes_in_between() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let client = cluster.client().await.unwrap();
    let data = cluster.data(1);
    let away = cluster.directory().join("away");

    fs::rename(&data, &away).unwrap();
    wait_for_finding(&client, "files-lost", "the data directory was moved").await;
    write_all(&client, 0..10).await;
    assert!(!data.exists());

    fs::rename(&away, &data).unwrap();
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

/// Returns the checksum of every file under `directory`, keyed by relative path.
fn checksums(directory: &Path) -> BTreeMap<PathBuf, u64> {
    let checksum = |path: &Path| BuildHasherDefault::<DefaultHasher>::new().hash_one(fs::read(path).unwrap());
    files(directory).iter().map(|path| (path.strip_prefix(directory).unwrap().to_owned(), checksum(path))).collect()
}

async fn stop(cluster: &TestCluster) -> Ending {
    cluster.server(1).unwrap().shutdown();
    cluster.server(1).unwrap().ended().await
}

/// Returns two single-node clusters: a running cluster with ten keys, and an unrelated cluster that is stopped.
async fn running_and_stopped_clusters() -> (TestCluster, TestCluster) {
    let (other, _) = with_a_checkpoint(1).await;
    stop(&other).await;

    let cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    write_all(&cluster.client().await.unwrap(), 0..10).await;
    (cluster, other)
}

#[tokio::test]
async fn a_directory_to_which_the_path_now_leads_stays_as_it_is() {
    let (mut cluster, other) = running_and_stopped_clusters().await;
    let before = checksums(&other.data(1));
    let away = cluster.directory().join("away");

    fs::rename(cluster.data(1), &away).unwrap();
    symlink(other.data(1), cluster.data(1)).unwrap();
    write_all(&cluster.client().await.unwrap(), 10..20).await;
    assert_eq!(stop(&cluster).await, Ending::Shutdown);
    assert_eq!(checksums(&other.data(1)), before);

    cluster.configure(1, |config| config.data = away).unwrap();
    read_all(&crash_and_restart(&mut cluster).await, 0..20).await;
}

#[tokio::test]
async fn a_directory_in_the_place_of_a_deleted_one_stays_as_it_is_until_it_is_moved_away() {
    let (mut cluster, other) = running_and_stopped_clusters().await;
    let client = cluster.client().await.unwrap();
    let before = checksums(&other.data(1));
    let away = cluster.directory().join("away");

    fs::rename(cluster.data(1), &away).unwrap();
    fs::rename(other.data(1), cluster.data(1)).unwrap();
    until(async || fs::remove_dir_all(&away)).await;
    wait_for_finding(&client, "files-lost", "are missing on node 1").await;

    fs::rename(cluster.data(1), other.data(1)).unwrap();
    write_all(&client, 10..20).await;
    assert_eq!(stop(&cluster).await, Ending::Shutdown);
    assert_eq!(checksums(&other.data(1)), before);
    read_all(&crash_and_restart(&mut cluster).await, 0..20).await;
}

/// Subdirectories of the data directory that may be symlinks to another disk.
const PARTS: [&str; 2] = ["log", "checkpoints"];

/// Moves node 1's `log` and `checkpoints` into a directory named `disk`, replaces them with symlinks, and restarts the
/// node.
async fn link_to_another_disk(cluster: &mut TestCluster) -> Client {
    stop(cluster).await;
    let disk = cluster.directory().join("disk");
    fs::create_dir(&disk).unwrap();
    for part in PARTS {
        fs::rename(cluster.data(1).join(part), disk.join(part)).unwrap();
        symlink(disk.join(part), cluster.data(1).join(part)).unwrap();
    }
    crash_and_restart(cluster).await
}

#[tokio::test]
async fn links_that_are_pointed_at_foreign_data_stay_until_the_operator_removes_them() {
    let (mut cluster, other) = running_and_stopped_clusters().await;
    let before = checksums(&other.data(1));
    let data = cluster.data(1);
    let client = link_to_another_disk(&mut cluster).await;

    for part in PARTS {
        symlink(other.data(1).join(part), data.join("link")).unwrap();
        fs::rename(data.join("link"), data.join(part)).unwrap();
    }
    wait_for_finding(&client, "files-lost", "are missing on node 1").await;
    client.put("key-0", "other").deadline(Duration::from_millis(500)).await.unwrap_err();

    for part in PARTS {
        assert_eq!(fs::read_link(data.join(part)).unwrap(), other.data(1).join(part));
        fs::remove_file(data.join(part)).unwrap();
    }
    write_all(&client, 10..20).await;
    assert_eq!(stop(&cluster).await, Ending::Shutdown);

    assert_eq!(checksums(&other.data(1)), before);
    read_all(&crash_and_restart(&mut cluster).await, 0..20).await;
}

#[tokio::test]
async fn a_node_waits_for_the_disk_behind_dangling_links() {
    let mut cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let client = link_to_another_disk(&mut cluster).await;
    write_all(&client, 0..10).await;
    let disk = cluster.directory().join("disk");
    let unmounted = cluster.directory().join("unmounted");

    fs::rename(&disk, &unmounted).unwrap();
    wait_for_finding(&client, "files-lost", "are missing on node 1").await;
    fs::rename(&unmounted, &disk).unwrap();
    write_all(&client, 10..20).await;
    assert_eq!(stop(&cluster).await, Ending::Shutdown);

    for part in PARTS {
        assert_eq!(fs::read_link(cluster.data(1).join(part)).unwrap(), disk.join(part));
    }
    // The node may have abandoned a checkpoint while the disk was missing, and couldn't delete its file.
    for path in files(&cluster.data(1).join("set-aside")) {
        assert!(path.extension().is_some_and(|extension| extension == "new"), "{path:?}");
    }
    read_all(&crash_and_restart(&mut cluster).await, 0..20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_log_changes_no_name_through_a_link_to_a_copy_by_hard_links() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let client = link_to_another_disk(&mut cluster).await;
    let link = cluster.data(1).join("log");
    let own = fs::read_link(&link).unwrap();
    let copy = cluster.directory().join("copy");
    fs::create_dir(&copy).unwrap();
    for path in files(&own) {
        fs::hard_link(&path, copy.join(path.file_name().unwrap())).unwrap();
    }
    let point_at = |target: &Path| {
        symlink(target, link.with_extension("link")).unwrap();
        fs::rename(link.with_extension("link"), &link).unwrap();
    };

    // The node keeps acknowledging writes until it needs a new WAL segment.
    point_at(&copy);
    let value = random_value("key", 1_000_000);
    let mut acknowledged = 0;
    while client.put(format!("key-{acknowledged}"), value.clone()).deadline(Duration::from_secs(5)).await.is_ok() {
        acknowledged += 1;
    }
    point_at(&own);
    until(async || client.put("last", "value").await).await;

    let client = crash_and_restart(&mut cluster).await;
    for number in 0..acknowledged {
        assert_eq!(client.get(format!("key-{number}")).await.unwrap().unwrap().value, value);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stop_behind_a_dangling_link_is_a_disk_failure_and_loses_nothing() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    write_all(&link_to_another_disk(&mut cluster).await, 0..10).await;
    let disk = cluster.directory().join("disk");
    let unmounted = cluster.directory().join("unmounted");

    fs::rename(&disk, &unmounted).unwrap();
    let Ending::Failed(failure) = stop(&cluster).await else { panic!("it seems a clean stop") };
    assert_eq!(failure.trouble, Trouble::Disk, "{failure}");

    fs::rename(&unmounted, &disk).unwrap();
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
async fn a_start_reports_a_dangling_link_as_a_disk_failure_and_not_as_lost_data() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    write_all(&link_to_another_disk(&mut cluster).await, 0..10).await;
    stop(&cluster).await;

    for part in PARTS {
        let target = cluster.directory().join("disk").join(part);
        let unmounted = cluster.directory().join("unmounted");
        fs::rename(&target, &unmounted).unwrap();
        let failure = Failure::from(DataDirectory::open(&cluster.data(1), NodeId(1)).unwrap_err());
        assert_eq!(failure.trouble, Trouble::Disk, "{failure}");
        assert!(failure.message.contains("Mount that disk"), "{failure}");
        fs::rename(&unmounted, &target).unwrap();
    }
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
async fn a_graceful_stop_keeps_the_writes_after_the_targets_of_links_are_deleted() {
    for is_recreated in [false, true] {
        let (mut cluster, value) = with_a_checkpoint(1).await;
        write_all(&link_to_another_disk(&mut cluster).await, 0..10).await;
        let disk = cluster.directory().join("disk");
        let away = cluster.directory().join("away");

        fs::rename(&disk, &away).unwrap();
        until(async || fs::remove_dir_all(&away)).await;
        if is_recreated {
            PARTS.iter().for_each(|part| fs::create_dir_all(disk.join(part)).unwrap());
        }
        assert_eq!(stop(&cluster).await, Ending::Shutdown);

        for part in PARTS {
            assert_eq!(fs::read_link(cluster.data(1).join("set-aside").join(part)).unwrap(), disk.join(part));
        }
        let client = crash_and_restart(&mut cluster).await;
        read_all(&client, 0..10).await;
        assert_eq!(client.get("key").await.unwrap().unwrap().value, value);
    }
}

/// Returns the files in `directory` that say which node it belongs to.
fn markers(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("owner-"))
        .map(|entry| entry.path())
        .collect()
}

/// Gives the stopped node 1 the `log` and then the `checkpoints` of the data directory `other`. Checks that the node
/// and `kv-server recover` refuse them without changing them.
fn assert_parts_are_refused(cluster: &mut TestCluster, other: &Path) {
    let data = cluster.data(1);
    let away = cluster.directory().join("away");
    let before = checksums(other);

    for part in PARTS {
        fs::rename(data.join(part), &away).unwrap();
        symlink(other.join(part), data.join(part)).unwrap();
        let words = format!("{part} belongs to another node or cluster");

        let failure = cluster.restart(1).unwrap_err();
        assert_eq!(failure.trouble, Trouble::DataDirectory, "{failure}");
        assert!(failure.message.contains(&words), "{failure}");
        assert_output(&recover(&[&data], &["--from-checkpoints", "--apply"]), 3, &[&words]);
        assert_eq!(checksums(other), before);

        fs::remove_file(data.join(part)).unwrap();
        fs::rename(&away, data.join(part)).unwrap();
    }
}

#[tokio::test]
async fn the_log_and_checkpoints_of_another_cluster_are_refused() {
    let (mut cluster, other) = running_and_stopped_clusters().await;
    cluster.kill(1).unwrap();
    assert_parts_are_refused(&mut cluster, &other.data(1));

    cluster.restart(1).unwrap();
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
async fn the_log_and_checkpoints_of_another_node_are_refused() {
    let mut cluster = start_cluster(2, 1, |_| {}).await;
    [1, 2].into_iter().for_each(|node| cluster.kill(node).unwrap());
    let other = cluster.data(2);
    assert_parts_are_refused(&mut cluster, &other);
}

#[tokio::test]
async fn directories_without_a_marker_are_accepted_and_marked() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    write_all(&cluster.client().await.unwrap(), 0..10).await;
    stop(&cluster).await;
    let before = PARTS.map(|part| markers(&cluster.data(1).join(part)));
    for markers in &before {
        fs::rename(&markers[0], markers[0].with_extension("old")).unwrap();
    }

    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
    assert!(before.iter().flatten().all(|marker| marker.exists()));
}

#[tokio::test]
async fn a_new_node_takes_over_emptied_directories_that_still_have_a_marker() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    stop(&cluster).await;
    let kept = PARTS.map(|part| markers(&cluster.data(1).join(part)).remove(0));
    fs::remove_dir_all(cluster.data(1)).unwrap();
    for marker in &kept {
        fs::create_dir_all(marker.parent().unwrap()).unwrap();
        fs::write(marker, "").unwrap();
    }

    write_all(&crash_and_restart(&mut cluster).await, 0..10).await;
    read_all(&crash_and_restart(&mut cluster).await, 0..10).await;
}

#[tokio::test]
async fn a_node_that_has_repaired_swapped_directories_starts_from_them() {
    let (other, _) = with_a_checkpoint(1).await;
    stop(&other).await;
    let (mut cluster, value) = with_a_checkpoint(1).await;

    for part in PARTS {
        let own = cluster.data(1).join(part);
        // The node may recreate its directory between the two renames.
        until(async || {
            let away = tempfile::tempdir_in(cluster.directory())?;
            fs::rename(&own, away.path().join(part))?;
            fs::rename(other.data(1).join(part), &own)
        })
        .await;
    }
    assert_eq!(stop(&cluster).await, Ending::Shutdown);

    let client = crash_and_restart(&mut cluster).await;
    assert_eq!(client.get("key").await.unwrap().unwrap().value, value);
}

/// Returns the files under `directory` that the group or others can read, if they can reach `directory` itself.
pub(crate) fn exposed_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let open = paths.filter(|path| path.metadata().is_ok_and(|found| found.mode() & 0o077 != 0));
    open.flat_map(|path| if path.is_dir() { exposed_files(&path) } else { vec![path] }).collect()
}

/// Lets all accounts read everything at and under `path`.
pub(crate) fn expose(path: &Path) {
    fs::set_permissions(path, Permissions::from_mode(if path.is_dir() { 0o755 } else { 0o644 })).unwrap();
    fs::read_dir(path).into_iter().flatten().for_each(|entry| expose(&entry.unwrap().path()));
}

#[tokio::test]
async fn new_and_restored_files_are_private() {
    let (cluster, _) = with_a_checkpoint(1).await;
    let data = cluster.data(1);
    assert_eq!(exposed_files(&data), Vec::<PathBuf>::new());

    fs::write(data.join("other"), "foreign").unwrap();
    fs::rename(data.join("other"), data.join(FIRST_SEGMENT)).unwrap();
    assert_eq!(stop(&cluster).await, Ending::Shutdown);
    assert_eq!(exposed_files(&data), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn a_start_makes_existing_data_private_and_leaves_other_files_alone() {
    let (mut cluster, _) = with_a_checkpoint(1).await;
    link_to_another_disk(&mut cluster).await;
    stop(&cluster).await;
    let data = cluster.data(1);
    for name in ["set-aside/old", "log/set-aside/old", "log/00000000000000000009.log.old", "log/notes", "notes"] {
        fs::create_dir_all(data.join(name).parent().unwrap()).unwrap();
        fs::write(data.join(name), "text").unwrap();
    }
    expose(&data);

    crash_and_restart(&mut cluster).await;
    let is_harmless = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap();
        ["lock", "limits", "runs", "starts"].contains(&name) || name.starts_with("owner-")
    };
    let mut exposed = exposed_files(&data);
    exposed.retain(|path| !is_harmless(path));
    exposed.sort();
    assert_eq!(exposed, [data.join("log/notes"), data.join("notes")]);
}

#[tokio::test]
async fn a_copy_by_hard_links_stays_as_it_is() {
    let (mut cluster, _) = with_a_checkpoint(1).await;
    stop(&cluster).await;
    let copy = cluster.directory().join("copy");
    let before = checksums(&cluster.data(1));
    for path in before.keys() {
        fs::create_dir_all(copy.join(path).parent().unwrap()).unwrap();
        fs::hard_link(cluster.data(1).join(path), copy.join(path)).unwrap();
    }

    write_all(&crash_and_restart(&mut cluster).await, 0..10).await;
    stop(&cluster).await;
    assert_eq!(checksums(&copy), before);
}

#[tokio::test]
async fn no_write_is_acknowledged_until_the_repair_succeeds() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let client = cluster.client().await.unwrap();
    write_all(&client, 0..10).await;

    // Block the repair with a directory at the path where the node would write the segment's copy.
    let segment = cluster.data(1).join(FIRST_SEGMENT);
    let obstacle = segment.with_extension("back.new");
    fs::create_dir(&obstacle).unwrap();
    fs::remove_file(&segment).unwrap();
    assert_eq!(wait_for_finding(&client, "files-lost", "are missing on node 1").await.severity, Severity::Critical);
    until(async || cluster.server(1).unwrap().unready()).await;
    for durability in [Durability::Sync, Durability::Async] {
        let put = client.put("key-0", "other").durability(durability);
        put.deadline(Duration::from_millis(500)).await.unwrap_err();
    }
    read_all(&client, 0..10).await;

    fs::remove_dir(&obstacle).unwrap();
    until_repaired(&cluster).await;
    write_all(&client, 10..20).await;
    read_all(&crash_and_restart(&mut cluster).await, 0..20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_with_missing_files_leaves_the_writes_to_others_and_must_not_stop() {
    let cluster = start_cluster(3, 3, |_| {}).await;
    let client = cluster.client().await.unwrap();
    let segment = cluster.data(2).join(FIRST_SEGMENT);
    fs::create_dir(segment.with_extension("back.new")).unwrap();
    fs::remove_file(&segment).unwrap();
    wait_for_finding(&client, "files-lost", "are missing on node 2").await;

    write_all(&client, 0..20).await;
    let detail = client.detailed_status().await.unwrap();
    assert_eq!(detail.layout.tolerance.node_failures, 0);
    assert_eq!(detail.shards_that_need(NodeId(2)).len(), detail.layout.shards.len());

    cluster.server(2).unwrap().shutdown();
    let Ending::Failed(failure) = cluster.server(2).unwrap().ended().await else { panic!("it seems a clean stop") };
    assert_eq!(failure.trouble, Trouble::Damaged, "{failure}");
}

/// Starts a cluster, waits until every node has written a test value to a checkpoint file, and then disables periodic
/// checkpoints. Returns the cluster and the value.
async fn with_a_checkpoint(nodes: u64) -> (TestCluster, Vec<u8>) {
    let mut cluster = start_cluster(nodes, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let value = random_value("key", 20_000);
    cluster.client().await.unwrap().put("key", value.clone()).await.unwrap();
    for node in 1..=nodes {
        until(async || !data_files(&cluster, node).is_empty()).await;
        cluster.configure(node, |config| config.settings.checkpoint_ticks = 100_000).unwrap();
    }
    crash_and_restart(&mut cluster).await;
    (cluster, value)
}

#[tokio::test]
async fn a_whole_directory_is_written_back_and_locked_again() {
    let (mut cluster, value) = with_a_checkpoint(1).await;
    let data = cluster.data(1);
    let mut needed = data_files(&cluster, 1);
    needed.extend([FIRST_SEGMENT, "identity", "starts", "lock"].map(|name| data.join(name)));

    // Delete the directory twice, to check that the restored files are monitored too.
    for round in ["first", "second"] {
        let away = cluster.directory().join(round);
        fs::rename(&data, &away).unwrap();
        until(async || fs::remove_dir_all(&away)).await;
        until(async || needed.iter().all(|path| path.exists())).await;
        until_repaired(&cluster).await;
    }
    let refused = DataDirectory::open(&data, NodeId(1)).unwrap_err();
    assert!(refused.to_string().contains("another process uses"), "{refused}");

    let client = crash_and_restart(&mut cluster).await;
    assert_eq!(client.get("key").await.unwrap().unwrap().value, value);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_shortened_checkpoint_is_reported_and_its_replica_serves_again() {
    let (cluster, value) = with_a_checkpoint(3).await;
    let client = cluster.client().await.unwrap();
    data_files(&cluster, 2).iter().for_each(|path| fs::write(path, "").unwrap());

    wait_for_finding(&client, "files-lost", "on node 2: the data file checkpoints/").await;
    assert_eq!(until(async || client.get("key").await).await.unwrap().value, value);

    // The replica recovered the value from its log or from a peer. Losing the WAL forces it to write the value to a new
    // checkpoint.
    fs::write(cluster.data(2).join(FIRST_SEGMENT), "").unwrap();
    until(async || !data_files(&cluster, 2).is_empty()).await;
}
