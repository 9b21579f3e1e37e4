//! Tests the `--snapshot` option of `kv scan`, `kv count` and `kv export`.

use std::{
    io::{Read, Write, read_to_string},
    net::TcpStream,
    process::ChildStdout,
    sync::mpsc,
    time::Instant,
};

use nix::sys::signal::Signal;

use crate::cli_data::{Cluster, Running, json, until, words};

/// Starts a single-node cluster and fills it with more data than a scan prefetches.
fn filled() -> Cluster {
    let cluster = Cluster::start();
    for number in 0..8 {
        cluster.run(&words(&format!("put {{big}}/{number} --file /dev/stdin")), &vec![b'v'; 600_000]).ok();
    }
    cluster
}

/// Starts `kv export --snapshot` and reads only the first byte of its output, so that the command blocks on writing to
/// stdout. Returns the process and its stdout pipe.
fn stalled_export(cluster: &Cluster) -> (Running, ChildStdout) {
    let mut child = cluster.command(&words("export --snapshot")).spawn().unwrap();
    let mut out = child.stdout.take().unwrap();
    out.read_exact(&mut [0]).unwrap();
    (Running { child, lines: mpsc::channel().1 }, out)
}

#[track_caller]
fn until_open(cluster: &Cluster, snapshots: u32) {
    let began = Instant::now();
    until(|| {
        let mut http = TcpStream::connect(cluster.nodes.addresses(1).unwrap().http.unwrap()).unwrap();
        http.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        let metrics = read_to_string(http).unwrap();
        metrics.lines().any(|line| line.starts_with("kv_snapshots_open") && line.ends_with(&format!(" {snapshots}")))
    });
    assert!(began.elapsed().as_secs() < 50, "the snapshot was left to expire");
}

#[test]
#[ignore = "slow"]
fn commands_read_one_moment_and_close_their_snapshots_however_they_end() {
    let cluster = filled();
    cluster.ok("put s/a/1 1");
    cluster.ok("put s/b/1 2");
    for line in ["scan s/ --reverse --limit 1", "count s/", "count s/ --by / -o table", "export s/ --from s/b"] {
        assert_eq!(cluster.ok(&format!("{line} --snapshot")), cluster.ok(line));
    }
    cluster.kv("scan --snapshot --consistency stale").fails(2, "no stale");
    cluster.kv("count --snapshot --consistency bounded=1s").fails(2, "no stale");

    let (export, out) = stalled_export(&cluster);
    cluster.ok("del {big}/7");
    until_open(&cluster, 1);
    assert_eq!(read_to_string(out).unwrap().lines().count(), 10);
    assert_eq!(export.wait_for_exit().0, 0);

    let (export, out) = stalled_export(&cluster);
    drop(out);
    assert_eq!(export.wait_for_exit(), (1, String::new()));

    for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        let (export, _unread) = stalled_export(&cluster);
        export.signal(signal);
        assert_eq!(export.wait_for_exit().0, code);
    }
    until_open(&cluster, 0);
}

#[test]
fn an_export_that_loses_its_snapshot_cannot_pass_for_complete() {
    let mut cluster = filled();
    let (export, out) = stalled_export(&cluster);
    cluster.nodes.kill(1).unwrap();
    cluster.nodes.restart(1).unwrap();

    let text = read_to_string(out).unwrap();
    let (code, err) = export.wait_for_exit();
    assert_eq!(code, 4, "{err}");
    assert!(err.contains("Run the command again.\n    The export is incomplete"), "{err}");

    let last_line = text.lines().last().unwrap();
    cluster.run(&words("import -"), last_line.as_bytes()).fails(2, "incomplete; export again");
    let piped = [r#"{"key":"a","value":"1"}"#, last_line].join("\n");
    cluster.run(&words("import -"), piped.as_bytes()).fails(2, "Keys of earlier lines are written.");
}

#[test]
#[ignore = "slow"]
fn the_check_before_a_stop_names_an_export_and_the_export_names_the_stop() {
    let mut cluster = filled();
    cluster.variables.push(("KV_TIMEOUT", "8s".to_owned()));
    assert!(!cluster.kv("node can-stop 1").err.contains("snapshot"));

    let (export, out) = stalled_export(&cluster);
    until(|| cluster.kv("node can-stop 1").err.contains("stopping node 1 ends 1 open snapshot; an export"));
    assert_eq!(json(&cluster.kv("node can-stop 1 -o json").out)["ends_snapshots"], 1);

    cluster.nodes.kill(1).unwrap();
    read_to_string(out).unwrap();
    let (_, err) = export.wait_for_exit();
    assert!(err.contains("A snapshot ends when one of its nodes stops"), "{err}");
    assert!(!err.contains("--endpoints"), "{err}");
}
