//! Tests backups with corrupt files: how the corruption is reported, how later backups handle it, and what can still be
//! restored.

use std::fs;

use super::{
    Cluster, backed_up, files, flip_a_bit, json,
    s3::{Fault, S3, URL},
};

#[test]
fn verify_names_all_corrupt_files_and_the_next_backup_uploads_them_again() {
    let (cluster, url) = backed_up();
    let largest: Vec<_> = files(&url, "files").into_iter().rev().take(3).collect();
    flip_a_bit(&largest[0]);
    flip_a_bit(&largest[1]);
    fs::remove_file(&largest[2]).unwrap();

    let verified = cluster.kv(&format!("backup verify {url}"));
    for file in &largest {
        verified.fails(1, file.file_name().unwrap().to_str().unwrap());
    }
    cluster.ok(&format!("backup {url} --keep 1"));
    assert!(cluster.ok(&format!("backup verify {url}")).ends_with(": 100 keys\n"));
    assert!(files(&url, "damaged").is_empty());
}

#[test]
fn a_reader_that_cannot_record_corruption_advises_a_full_backup() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 1000);
    cluster.ok(&format!("backup {URL}"));
    for name in s3.names("files/") {
        s3.write(&name, Some(s3.read(&name).into_iter().rev().collect()));
    }

    s3.inject_fault("PUT", 0, Fault::Reject);
    cluster.kv(&format!("backup verify {URL}")).fails(1, "take the next backup with --full");
    s3.heal();

    let full = json(&cluster.ok(&format!("backup {URL} --full -o json")));
    assert_eq!(full["sent_bytes"], full["stored_bytes"]);
    let next = cluster.back_up(URL);
    assert!(cluster.ok(&format!("backup verify {URL} --at {next}")).ends_with(": 100 keys\n"));
}

#[test]
#[ignore = "slow"]
fn intact_shards_of_a_corrupt_backup_are_restored_and_the_rest_are_reported() {
    let (cluster, url) = backed_up();
    let new = Cluster::start();
    let file = files(&url, "files").pop().unwrap();
    flip_a_bit(&file);
    new.kv(&format!("restore {url}")).fails(1, "--skip-damaged");

    let restored = new.kv(&format!("restore {url} --skip-damaged"));
    restored.fails(0, "is left out, with");
    restored.fails(0, file.file_name().unwrap().to_str().unwrap());
    assert!(restored.out.contains("parts of the backup are left out"));
    let (kept, lost): (Vec<_>, Vec<_>) = {
        let restored = new.content();
        cluster.content().into_iter().partition(|entry| restored.contains(entry))
    };
    assert!((1..100).contains(&kept.len()));
    assert_eq!(new.content(), kept);

    let listed = new.kv(&format!("backup scan {url} --keys-only"));
    listed.fails(1, "the list is incomplete");
    assert_eq!(listed.out.lines().count(), kept.len());
    let get = |entry: &str| new.kv(&format!("backup get {url} {}", entry.split('"').nth(1).unwrap()));
    assert_eq!(get(&kept[0]).ok().len(), 1000);
    get(&lost[0]).fails(1, "is altered");

    // Once the file is repaired, the remaining keys can be restored.
    flip_a_bit(&file);
    new.ok(&format!("restore {url} --only-missing --yes"));
    assert_eq!(new.content(), cluster.content());
}
