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
    for keys in ["data = '~/kv'", "audit_log = '~/audit'", "tls_ca = '~/ca'\ntls_cert = '~/cert'\ntls_key = '~/key'"] {
        fs::write(directory.join("kv.toml"), keys).unwrap();
        assert_rejected_in(directory, serve, "no shell has expanded the path ~/");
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
