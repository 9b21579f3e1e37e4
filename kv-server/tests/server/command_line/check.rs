//! Tests `--check`, and uses it to test how the servers read their environment variables.

use std::{fs, net::TcpListener, path::Path, process::Command};

use super::SERVER;

/// A socket server that exits after reading its settings, because its origin is invalid.
const SOCKETS: &str = "sockets --endpoints 127.0.0.1:1 --listen 127.0.0.1:0 --origins nonsense";
const NODE: &str = "serve --node 1 --cluster 1=127.0.0.1:1 --peer-listen 127.0.0.1:0 --data data";

/// Runs kv-server in `directory` with only the given variables. Returns its exit code and standard error.
fn run(directory: &Path, line: &str, variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut command = Command::new(SERVER);
    command.current_dir(directory).env_clear().envs(variables.iter().copied());
    let ran = command.args(line.split(' ')).output().unwrap();
    (ran.status.code(), String::from_utf8(ran.stderr).unwrap())
}

#[test]
fn a_check_passes_while_the_ports_are_in_use_and_writes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap();
    let line = format!("{NODE} --client {taken} --audit-log audit --members 2 --check");
    let (code, errors) = run(directory.path(), &line, &[]);
    assert_eq!(code, Some(0), "{errors}");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);
}

#[test]
fn a_check_fails_exactly_like_a_start() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("kv.toml"), "shard = 3").unwrap();
    let node = format!("{NODE} --client 127.0.0.1:0");
    for mistake in [
        "--config kv.toml",
        "--log-level loud",
        "--weight 0",
        "--members 64 --memory-bytes 256MiB",
        "--http 0.0.0.0:0",
        "--http 127.0.0.1:99999",
        "--tls-cert kv.toml --tls-key kv.toml --tls-ca kv.toml",
    ] {
        let [check, start] = [" --check", ""].map(|check| {
            let (code, errors) = run(directory.path(), &format!("{node} {mistake}{check}"), &[]);
            // A start may first log a warning about the open file limit.
            (code, errors.lines().last().map(str::to_owned))
        });
        assert_eq!(check.0, Some(2), "{mistake}: {check:?}");
        assert_eq!(check, start);
    }
}

#[test]
fn every_empty_variable_counts_as_unset() {
    let directory = tempfile::tempdir().unwrap();
    for (line, exit) in [(&*format!("{NODE} --check"), 0), (SOCKETS, 2)] {
        let help = Command::new(SERVER).args([line.split(' ').next().unwrap(), "--help"]).output().unwrap().stdout;
        let help = String::from_utf8(help).unwrap();
        let names = help.split("[env: ").skip(1).filter_map(|rest| rest.split(['=', ']']).next());
        let variables: Vec<_> = names.map(|name| (name, "")).collect();
        assert!(variables.len() > 15, "{help}");

        let (code, errors) = run(directory.path(), line, &variables);
        assert_eq!(code, Some(exit), "{line}: {errors}");
        assert_eq!(errors.lines().last(), run(directory.path(), line, &[]).1.lines().last());
    }
}

#[test]
fn an_error_names_the_variable_instead_of_its_flag() {
    let directory = tempfile::tempdir().unwrap();
    let node = format!("{NODE} --check");
    for (line, variable, cause) in [
        (&*node, ("KV_SHARDS", "many"), "'many' for 'KV_SHARDS'"),
        (&node, ("KV_AUDIT", "reads"), "KV_AUDIT needs --audit-log"),
        (&node, ("KV_WEIGHT", "0"), "from the environment: KV_WEIGHT"),
        (SOCKETS, ("KV_SOCKETS_INSECURE", "maybe"), "'maybe' for 'KV_SOCKETS_INSECURE'"),
        (
            "sockets --endpoints 127.0.0.1:1 --listen 127.0.0.1:0",
            ("KV_SOCKETS_DRAIN", "2h"),
            "KV_SOCKETS_DRAIN must be",
        ),
        (SOCKETS, ("KV_SOCKETS_MEMROY", "1GiB"), "rename it to KV_SOCKETS_MEMORY"),
        ("playground --execute status", ("KV_LOGLEVEL", "info"), "rename it to KV_LOG_LEVEL"),
    ] {
        let (code, errors) = run(directory.path(), line, &[variable]);
        assert_eq!(code, Some(2), "{variable:?}: {errors}");
        assert!(errors.contains(cause), "{variable:?}: {errors}");
    }
}
