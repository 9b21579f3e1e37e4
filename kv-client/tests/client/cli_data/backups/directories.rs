//! Tests local directories as backup stores: permissions, ownership, and mistyped subcommands that must not be taken
//! for directory names.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::Path,
    time::{Duration, SystemTime},
};

use super::{Cluster, files};

#[test]
#[ignore = "slow"]
fn a_guessed_subcommand_takes_no_backup() {
    let cluster = Cluster::start();
    let home = cluster.path("home");
    fs::create_dir(&home).unwrap();
    let back_up = |word: &str| cluster.command(&[b"backup", word.as_bytes()]).current_dir(&home).output().unwrap();

    for word in ["status", "ls", "show", "prune", "verfy", "List", "restore"] {
        assert_eq!(back_up(word).status.code(), Some(2), "{word}");
    }
    assert_eq!(fs::read_dir(&home).unwrap().count(), 0);
    for directory in ["./status", "status", "backups", "nightly", "project"] {
        assert!(back_up(directory).status.success(), "{directory}");
    }
}

#[test]
fn the_first_backup_in_a_directory_says_where_it_is() {
    let cluster = Cluster::start();
    let url = cluster.path("mount/kv");
    cluster.kv(&format!("backup {url}")).fails(0, "this is the first backup in");
    assert!(!cluster.kv(&format!("backup {url}")).err.contains("the first backup"));
}

#[test]
fn others_can_not_read_the_backups_in_a_directory_that_they_can_enter() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let folder = Path::new(&url).join("files");
    fs::create_dir(&url).unwrap();
    fs::set_permissions(&url, Permissions::from_mode(0o755)).unwrap();
    cluster.ok(&format!("backup {url}"));
    assert_eq!(folder.metadata().unwrap().mode() & 0o777, 0o700);

    // Release 0.1.2 left the directory with these permissions.
    fs::set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
    cluster.kv(&format!("backup {url}")).fails(0, "now only its owner can");
    assert_eq!(folder.metadata().unwrap().mode() & 0o777, 0o700);
}

#[test]
fn all_that_a_backup_writes_belongs_to_the_owner_of_the_directory() {
    const TIMER: u32 = 54_321;
    let cluster = Cluster::start();
    let url = cluster.path("store");
    fs::create_dir(&url).unwrap();
    // Only root can change the owner, and only root could still write to the directory afterwards.
    let _or_stays_ours = chown(&url, Some(TIMER), Some(TIMER));
    let owner = fs::metadata(&url).unwrap().uid();

    cluster.ok("put a 1");
    cluster.ok(&format!("backup {url}"));
    cluster.ok(&format!("restore {url} --key a"));
    for path in ["", "files", "hashes", "backups", "running"].iter().flat_map(|folder| files(&url, folder)) {
        assert_eq!(path.metadata().unwrap().uid(), owner, "{path:?}");
    }
}

#[test]
fn a_lock_marker_from_a_fast_clock_does_not_block_backups() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.ok(&format!("backup {url}"));
    fs::create_dir_all(format!("{url}/running")).unwrap();
    let marker = fs::File::create(format!("{url}/running/0123456789ab0001")).unwrap();
    marker.set_modified(SystemTime::now() + Duration::from_hours(30 * 24)).unwrap();
    cluster.ok(&format!("backup {url}"));
}
