//! Tests corrupt backups, failing backup stores and invalid commands. None of these may lose data or leave behind
//! anything that looks like a valid backup.

use std::{fs, path::Path, process::Command};

use super::{
    Cluster, backed_up, files, json,
    s3::{Fault, S3, URL},
};

#[test]
#[ignore = "slow"]
fn a_missing_cut_or_altered_file_is_named_and_nothing_is_restored() {
    let (cluster, url) = backed_up();
    let new = Cluster::start();
    let refused = |file: &Path, cause| {
        for line in [format!("backup verify {url}"), format!("restore {url}")] {
            let ran = new.kv(&line);
            ran.fails(1, cause);
            ran.fails(1, file.file_name().unwrap().to_str().unwrap());
        }
        assert!(new.content().is_empty());
    };
    for (folder, cut) in [("backups", "cut short"), ("files", "bytes, not")] {
        let file = files(&url, folder).pop().unwrap();
        let whole = fs::read(&file).unwrap();
        for at in [0, whole.len() / 2, whole.len() - 1] {
            fs::write(&file, &whole[..at]).unwrap();
            refused(&file, cut);
            fs::write(&file, [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat()).unwrap();
            refused(&file, "altered");
        }
        fs::write(&file, whole).unwrap();
    }
    let file = files(&url, "files").pop().unwrap();
    fs::remove_file(&file).unwrap();
    refused(&file, "is missing");

    cluster.ok(&format!("backup {url}"));
    new.ok(&format!("restore {url}"));
    assert_eq!(new.content(), cluster.content());
}

#[test]
fn a_restore_into_the_wrong_cluster_changes_nothing() {
    let (_cluster, url) = backed_up();
    let wrong = Cluster::start();
    wrong.ok("put precious data");
    wrong.kv(&format!("restore {url}")).fails(2, "is not empty");
    wrong.kv(&format!("restore {url} --prefix key")).fails(2, "another cluster");
    assert_eq!(wrong.content().len(), 1);
}

#[test]
fn wrong_places_and_times_are_refused() {
    let (cluster, url) = backed_up();
    for wrong in ["s3:/bucket", "ftp://127.0.0.1/path", "file://relative/path"] {
        cluster.kv(&format!("backup {wrong}")).fails(2, "the place of backups is");
    }
    // As a URL, this relative path would be the store's absolute path.
    cluster.kv(&format!("backup file:{}", url.trim_start_matches('/'))).fails(2, "file:///PATH");
    cluster.kv(&format!("backup {url} --keep 0")).fails(2, "--keep");
    cluster.kv(&format!("backup list {url}/absent")).fails(5, "can't open");
    cluster.kv(&format!("backup verify {url}/files")).fails(2, "has no backup");
    cluster.kv(&format!("restore {url} --at yesterday")).fails(2, "a time in UTC");
    cluster.kv(&format!("restore {url} --at 1999-01-01T00:00:00Z")).fails(2, "no such backup");
    cluster.ok(&format!("backup verify file://{url} --at newest"));
}

/// Checks that a backup that runs out of disk space leaves the previous backup intact. A file size limit simulates the
/// full disk, since a real one would require root.
#[test]
fn a_full_disk_leaves_the_earlier_backup_intact() {
    let (cluster, url) = backed_up();
    cluster.fill(100, 1000);
    let mut limited = Command::new("sh");
    limited.args(["-c", "trap '' XFSZ; ulimit -f 8; exec \"$@\"", "sh", env!("CARGO_BIN_EXE_kv")]).env_clear();
    let ran = limited.args(["backup", &url, "--keep", "1", "--endpoints", &cluster.nodes.url()]).output().unwrap();
    assert_eq!(ran.status.code(), Some(5), "{ran:?}");
    assert!(String::from_utf8_lossy(&ran.stderr).contains("File too large"), "{ran:?}");
    assert_eq!(cluster.ok(&format!("backup verify {url}")).lines().count(), 1);
    cluster.ok(&format!("backup {url} --keep 1"));
    assert_eq!(files(&url, "files").len(), files(&url, "hashes").len());
}

#[test]
fn the_next_backup_removes_all_partially_written_objects() {
    let (cluster, url) = backed_up();
    let objects = ["files", "hashes", "backups"].map(|folder| files(&url, folder).pop().unwrap());
    let [marker, foreign] = ["running/0123456789abcdef", "hashes/notes"].map(|name| Path::new(&url).join(name));
    let halves: Vec<_> =
        objects.iter().chain([&marker, &foreign]).map(|path| format!("{}#1", path.display())).collect();
    halves.iter().for_each(|half| fs::File::create(half).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap());
    cluster.ok(&format!("backup {url}"));
    assert_eq!(Vec::from_iter(halves.iter().filter(|half| Path::new(half).exists())), [&halves[4]]);
}

#[test]
#[ignore = "slow"]
fn a_store_that_refuses_or_hangs_gets_no_backup() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 10);
    for request in ["PUT running/", "PUT files/", "PUT hashes/", "PUT backups/"] {
        s3.inject_fault(request, 0, Fault::Reject);
        cluster.kv(&format!("backup {URL}")).fails(5, "AccessDenied");
        assert_eq!((cluster.backups(URL), s3.count("running/")), (0, 0));
    }
    s3.heal();
    cluster.ok(&format!("backup {URL}"));
    s3.inject_fault("GET files/", 0, Fault::Reject);
    cluster.kv(&format!("backup verify {URL}")).fails(5, "AccessDenied");
    s3.inject_fault("", 0, Fault::Hang);
    cluster.kv(&format!("backup {URL} --store-timeout 200ms")).fails(5, "no answer within 200ms");
    assert_eq!(s3.count("backups/"), 1);
}

#[test]
fn of_several_clusters_in_one_store_only_an_id_chooses_another_one() {
    let (first, url) = backed_up();
    let second = Cluster::start();
    let new = Cluster::start();
    second.ok("put other data");
    let id = json(&second.ok(&format!("backup {url} -o json")))["id"].as_str().unwrap().to_owned();
    new.kv(&format!("restore {url}")).fails(2, "several clusters");
    first.kv(&format!("restore {url} --prefix other --yes")).fails(2, "several clusters");
    second.ok(&format!("restore {url} --prefix other"));
    assert_eq!(new.ok(&format!("restore {url} --at {id}")), "OK  1 key written\n");
}

#[test]
fn a_complete_backup_whose_pruning_fails_has_its_own_exit_code() {
    let (cluster, url) = backed_up();
    fs::write(files(&url, "backups").pop().unwrap(), "").unwrap();
    let ran = cluster.kv(&format!("backup {url} --keep 1"));
    assert_eq!(ran.code, 9, "{ran:?}");
    assert!(ran.out.starts_with("OK"), "{ran:?}");
    assert!(ran.err.contains("The backup is whole"), "{ran:?}");
}
