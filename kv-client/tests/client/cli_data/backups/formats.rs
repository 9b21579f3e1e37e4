//! Tests the format versions of a backup's manifest and files.

use std::fs;

use kv_core::level::Level;
use kv_server::testing::TestCluster;
use ring::digest::{SHA256, digest};

use super::{
    Cluster, backed_up, files,
    interrupted::{assert_exits_with, spawn_until_stalled},
    json,
    s3::{S3, URL},
    until,
};

/// Byte offset of the format version in a checkpoint file's header.
const FILE_FORMAT_AT: usize = 6;

/// Starts a single-node cluster with 100 keys. The node runs the current build, but the cluster is kept at feature
/// level 3 by `kv upgrade hold`.
fn held_at_level_3(s3: &S3) -> Cluster {
    let mut cluster = s3.serve(Cluster::of(TestCluster::start_with(1, None, |config| {
        config.shards = 3;
        config.settings.level = Level(3);
        config.settings.raise_ticks = 1;
    })));
    until(|| cluster.kv("upgrade hold").code == 0);
    cluster.fill(100, 1000);

    cluster.nodes.kill(1).unwrap();
    let upgraded = cluster.nodes.configure(1, |config| {
        config.settings.level = Level::NEWEST;
        config.hold_level = true;
    });
    upgraded.unwrap();
    cluster.nodes.restart(1).unwrap();
    until(|| has_level(&cluster, Level(3)));
    cluster
}

fn has_level(cluster: &Cluster, level: Level) -> bool {
    let listed = cluster.kv("node list -o json");
    listed.code == 0 && json(&listed.out)["level"] == level.0
}

fn newest_manifest(s3: &S3) -> serde_json::Value {
    let name = s3.names("backups/").pop().unwrap();
    json(&String::from_utf8(s3.read(&name)).unwrap())
}

/// Returns, for each shard in the newest backup, the highest format version among the shard's files.
fn formats_of_shards(s3: &S3) -> Vec<u64> {
    let format_of = |file: &serde_json::Value| {
        let bytes = s3.read(&format!("files/{}", file["name"].as_str().unwrap()));
        u64::from(bytes[FILE_FORMAT_AT])
    };
    let manifest = newest_manifest(s3);
    let shards = manifest["shards"].as_array().unwrap().iter();
    shards.map(|shard| shard["files"].as_array().unwrap().iter().map(format_of).max().unwrap()).collect()
}

/// Returns the format version of the newest backup's manifest, and the highest format version among that backup's
/// files.
fn formats(s3: &S3) -> (u64, u64) {
    let highest = formats_of_shards(s3).into_iter().max().unwrap();
    (newest_manifest(s3)["format"].as_u64().unwrap(), highest)
}

/// Rewrites the only manifest in the backup store at `url` with the given format version.
fn relabel(url: &str, format: u32) {
    let old = files(url, "backups").pop().unwrap();
    let mut manifest = json(&fs::read_to_string(&old).unwrap());
    manifest["format"] = format.into();

    let text = manifest.to_string();
    let id = kv_core::codec::hex(&digest(&SHA256, text.as_bytes()).as_ref()[..8]);
    let (before_id, _) = old.to_str().unwrap().rsplit_once('-').unwrap();
    fs::remove_file(&old).unwrap();
    fs::write(format!("{before_id}-{id}.json"), text).unwrap();
}

#[test]
fn a_cluster_held_at_level_3_gets_files_of_format_1_also_if_the_level_rises_behind_the_cut() {
    let s3 = S3::start();
    let cluster = held_at_level_3(&s3);
    cluster.ok(&format!("backup {URL}"));
    assert_eq!(formats(&s3), (3, 1));

    let backup = spawn_until_stalled(&s3, &cluster, "backup", "PUT files/", 0);
    cluster.ok("upgrade finish");
    until(|| has_level(&cluster, Level::NEWEST));
    s3.heal();
    assert_exits_with(backup, 0, "");
    assert_eq!(formats(&s3), (3, 1));
}

#[test]
#[ignore = "slow"]
fn a_backup_has_files_of_format_2_if_the_level_rises_before_the_cut() {
    let s3 = S3::start();
    let cluster = held_at_level_3(&s3);
    cluster.ok(&format!("backup {URL}"));

    // This backup has already fetched the shard map and is blocked on acquiring the store's lock.
    let backup = spawn_until_stalled(&s3, &cluster, "backup", "PUT running/", 0);
    cluster.ok("upgrade finish");
    until(|| has_level(&cluster, Level::NEWEST));
    s3.heal();
    assert_exits_with(backup, 0, "");
    assert_eq!(formats(&s3), (3, 2));

    // With no writes in between, this backup reuses every file it can.
    cluster.ok(&format!("backup {URL}"));
    assert_eq!(formats(&s3), (3, 2));
    assert_eq!(cluster.ok(&format!("backup verify {URL}")).lines().count(), 3);
}

#[test]
#[ignore = "slow"]
fn compressed_files_stay_small_in_a_backup_and_are_verified_read_and_restored() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());

    // Each shard's level is raised shortly after the cluster's, which is only visible in the format of its files.
    until(|| {
        cluster.ok(&format!("backup {URL} --keep 1"));
        formats_of_shards(&s3).iter().all(|format| *format == 2)
    });
    cluster.fill_with(200, || format!("{:010}", fastrand::u32(..)).repeat(100));

    let taken = json(&cluster.ok(&format!("backup {URL} --keep 1 -o json")));
    assert_eq!(formats(&s3), (3, 2));
    assert!(4 * taken["stored_bytes"].as_u64().unwrap() < taken["data_bytes"].as_u64().unwrap(), "{taken}");

    assert!(cluster.ok(&format!("backup verify {URL}")).ends_with(": 200 keys\n"));
    assert_eq!(cluster.ok(&format!("backup get {URL} key-7")), cluster.ok("get key-7"));

    let new = s3.serve(Cluster::start());
    new.ok(&format!("restore {URL}"));
    assert_eq!(new.content(), cluster.content());
}

#[test]
#[ignore = "slow"]
fn formats_1_to_3_are_restored_and_a_later_one_is_neither_read_nor_pruned() {
    let (cluster, url) = backed_up();
    for format in 1..=3 {
        relabel(&url, format);
        let new = Cluster::start();
        new.ok(&format!("restore {url}"));
        assert_eq!(new.content(), cluster.content());
    }

    relabel(&url, 4);
    cluster.kv(&format!("restore {url}")).fails(2, "a later version of kv");
    cluster.kv(&format!("backup {url} --keep 1")).fails(9, "a later version of kv");
    assert_eq!(files(&url, "backups").len(), 2);
}
