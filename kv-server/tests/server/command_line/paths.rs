//! Tests that kv-server rejects paths that would lead to other files after a restart from another working directory.

use std::{fs, path::Path, process::Command};

use super::SERVER;

/// Runs kv-server in `directory`, and asserts that it exits with a configuration error that contains `says`.
#[track_caller]
fn assert_rejected_in(directory: &Path, line: &str, says: &str) {
    let ran = Command::new(SERVER).args(line.split(' ')).current_dir(directory).output().unwrap();
    assert_eq!(ran.status.code(), Some(2), "{line}: {ran:?}");
    assert!(String::from_utf8_lossy(&ran.stderr).contains(says), "{line}: {ran:?}");
}

#[test]
fn a_path_that_no_shell_expanded_is_rejected_and_creates_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    for line in [
        "certificates ~/certs --host localhost",
        "man $HOME/man",
        "playground --data=~/kv --execute status",
        "recover ~ada/kv",
        "serve --config ${HOME}/kv.toml",
    ] {
        assert_rejected_in(directory, line, "no shell has expanded");
    }
    assert_eq!(fs::read_dir(directory).unwrap().count(), 0);

    // Data under the literal name must be neither used nor replaced by an empty directory elsewhere.
    fs::create_dir_all(directory.join("~/kv")).unwrap();
    fs::write(directory.join("~/kv/identity"), "").unwrap();
    let serve =
        "serve --node 1 --cluster 1=127.0.0.1:1 --peer-listen 127.0.0.1:0 --client 127.0.0.1:0 --config kv.toml";
    for (keys, flags) in [
        ("data = '~/kv'", ""),
        ("audit_log = '~/audit'", " --data kv"),
        ("tls_ca = '~/ca'\ntls_cert = '~/cert'\ntls_key = '~/key'", " --data kv"),
    ] {
        fs::write(directory.join("kv.toml"), keys).unwrap();
        assert_rejected_in(directory, &format!("{serve}{flags}"), "no shell has expanded the path ~/");
    }
}

#[test]
fn a_relative_data_directory_in_the_file_must_already_hold_a_node() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    fs::write(directory.join("kv.toml"), "data = 'kv'").unwrap();

    // Once the path is accepted, the next error is the missing cluster.
    assert_rejected_in(directory, "serve --config kv.toml", "write an absolute path");
    assert_rejected_in(directory, "serve --config kv.toml --data other", "no cluster was given");
    fs::create_dir(directory.join("kv")).unwrap();
    fs::write(directory.join("kv/identity"), "").unwrap();
    assert_rejected_in(directory, "serve --config kv.toml", "no cluster was given");
}

#[test]
fn a_node_does_not_start_empty_underneath_an_unmounted_disk() {
    let directory = tempfile::tempdir().unwrap();
    let disk = directory.path().canonicalize().unwrap().join("disk");
    fs::create_dir(&disk).unwrap();
    fs::write(directory.path().join("fstab"), format!("/dev/sdz {} ext4 nofail\n", disk.display())).unwrap();

    // Only a private mount namespace sees that file as /etc/fstab.
    let run = |line: &str| {
        let script = format!("mount --bind fstab /etc/fstab && exec \"$0\" {line}");
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", &script, SERVER]).current_dir(&directory).output()
    };
    if !run("--version").is_ok_and(|ran| ran.status.success()) {
        return eprintln!("skipped: /etc/fstab can't be replaced in a mount namespace");
    }

    // The audit log can't be opened, so a node that accepts its data directory exits with 2 instead of running.
    let serve = "serve --node 1 --cluster 1=127.0.0.1:1 --peer-listen 127.0.0.1:0 --client 127.0.0.1:0 \
                 --audit-log fstab/audit --data";
    let ran = run(&format!("{serve} disk/kv")).unwrap();
    assert_eq!(ran.status.code(), Some(6), "{ran:?}");
    assert!(String::from_utf8_lossy(&ran.stderr).contains("is not mounted"), "{ran:?}");
    assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);
    assert_eq!(run(&format!("{serve} other/kv")).unwrap().status.code(), Some(2));
}
