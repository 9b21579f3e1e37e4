//! Tests `kv-server certificates`, and the playground with TLS.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command};

/// Runs `kv-server` in `directory`, and returns its exit code and its combined stdout and stderr.
fn run(directory: &Path, arguments: &[&str]) -> (i32, String) {
    let ran = Command::new(env!("CARGO_BIN_EXE_kv-server")).current_dir(directory).args(arguments).output().unwrap();
    (ran.status.code().unwrap(), String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn certificates_are_made_as_the_manual_shows() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let certificates = |more: &str| {
        run(directory.path(), &format!("certificates certs {more}").split_whitespace().collect::<Vec<_>>())
    };
    for wrong in ["", "--host a --host b:7201", "--host a,", "--user ../a", "--user kv-node"] {
        assert_eq!(certificates(wrong).0, 2, "{wrong}");
        assert!(!certs.exists(), "{wrong}");
    }
    let (code, output) = certificates("--host host1 --host host2 --host host3");
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/security.md")).unwrap();
    assert_eq!((code, output.lines().count()), (0, 6), "{output}");
    assert!(output.lines().all(|line| page.contains(line.split(" until ").next().unwrap())), "{output}");
    assert_eq!(
        ["", "ca.key", "node-host1.key", "user-admin.key"].map(|name| mode(&certs.join(name))),
        [0o700, 0o600, 0o600, 0o600]
    );

    let read = || ["ca.pem", "user-admin.pem", "node-host1.pem"].map(|name| fs::read(certs.join(name)).unwrap());
    let before = read();
    assert_eq!(certificates("--host host1,10.0.0.1").0, 0);
    assert!(read()[..2] == before[..2]);
    assert!(read()[2] != before[2]);
    fs::remove_file(certs.join("ca.key")).unwrap();
    assert!(certificates("--host host4").1.contains("ca.key can't be read"));
    assert!(read()[0] == before[0]);
}

#[test]
#[ignore = "slow"]
fn the_playground_runs_with_tls_and_no_authority_goes_among_its_data() {
    let directory = tempfile::tempdir().unwrap();
    let (code, output) =
        run(directory.path(), &["playground", "--secure", "--data", "data", "--execute", "put a secret; get a"]);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("secret"), "{output}");
    assert_eq!(mode(&directory.path().join("data/1")), 0o700);
    assert!(run(directory.path(), &["certificates", "data/1/certs", "--host", "a"]).1.contains("data directory"));
}

#[test]
#[ignore = "slow"]
fn the_secure_playground_prints_a_token_for_the_web_ui_on_every_run() {
    let directory = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let (code, output) = run(directory.path(), &["playground", "--secure", "--nodes", "1", "--data", "data"]);
        assert_eq!(code, 0, "{output}");
        assert!(output.contains("token for the web UI: kv_"), "{output}");
    }
}
