//! Tests the format versions of a backup's manifest and files.

use std::fs;

use ring::digest::{SHA256, digest};

use super::{
    Cluster, backed_up, files, json,
    s3::{S3, URL},
};

/// Byte offset of the format version in a checkpoint file's header.
const FILE_FORMAT_AT: usize = 6;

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
#[ignore = "slow"]
fn compressed_files_stay_small_in_a_backup_and_are_verified_read_and_restored() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());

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
