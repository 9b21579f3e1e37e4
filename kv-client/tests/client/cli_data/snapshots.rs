//! Tests the snapshots of `kv scan`, `kv count` and `kv export`, and what these commands leave behind when they fail.

use std::{
    io::{Read, Write, read_to_string},
    net::TcpStream,
    process::ChildStdout,
    sync::mpsc,
    time::Instant,
};

use nix::sys::signal::Signal;

use crate::cli_data::{Cluster, Running, block_until, json, words};

/// Starts a single-node cluster and fills it with more data than a scan prefetches.
fn filled() -> Cluster {
    let cluster = Cluster::start();
    for number in 0..8 {
        cluster.run(&words(&format!("put {{big}}/{number} --file /dev/stdin")), &vec![b'v'; 600_000]).ok();
    }
    cluster
}

/// Starts `kv export` and lets it [stall](stalled).
fn stalled_export(cluster: &Cluster) -> (Running, ChildStdout) {
    stalled(cluster, "export")
}

/// Starts `kv` with the arguments in `line` and reads only the first byte of its output, so that the command blocks on
/// writing to stdout. Returns the process and its stdout pipe.
fn stalled(cluster: &Cluster, line: &str) -> (Running, ChildStdout) {
    let mut child = cluster.command(&words(line)).spawn().unwrap();
    let mut out = child.stdout.take().unwrap();
    out.read_exact(&mut [0]).unwrap();
    (Running { child, lines: mpsc::channel().1 }, out)
}

#[track_caller]
fn until_open(cluster: &Cluster, snapshots: u32) {
    let began = Instant::now();
    block_until(|| {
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
    block_until(|| cluster.kv("node can-stop 1").err.contains("stopping node 1 ends 1 open snapshot; an export"));
    assert_eq!(json(&cluster.kv("node can-stop 1 -o json").out)["ends_snapshots"], 1);

    cluster.nodes.kill(1).unwrap();
    read_to_string(out).unwrap();
    let (_, err) = export.wait_for_exit();
    assert!(err.contains("A snapshot ends when one of its nodes stops"), "{err}");
    assert!(!err.contains("--endpoints"), "{err}");
}

#[test]
fn an_export_has_all_or_none_of_a_transaction() {
    let cluster = filled();
    cluster.ok("put a 0");
    cluster.ok("put {big}/last 0");

    let (export, out) = stalled_export(&cluster);
    let script = [r#"{"op":"put","key":"a","value":"1"}"#, r#"{"op":"put","key":"{big}/last","value":"1"}"#];
    cluster.run(&words("txn"), script.join("\n").as_bytes()).ok();
    let text = format!("{{{}", read_to_string(out).unwrap());
    assert_eq!(export.wait_for_exit().0, 0);

    let lines: Vec<_> = text.lines().collect();
    assert_eq!([&json(lines[0])["value"], &json(lines[9])["value"]], ["0", "0"]);
}

#[test]
fn the_output_of_a_killed_command_is_not_imported() {
    let cluster = Cluster::start();
    // An exported line has 128 bytes, so the pipe fills up exactly at the end of a line.
    let line = |number| format!("{{\"key\":\"{number:04}\",\"value\":\"{}\"}}\n", "v".repeat(102));
    cluster.run(&words("import -"), (0..1_500).map(line).collect::<String>().as_bytes()).ok();

    for line in ["export", "export --no-snapshot", "scan -o json"] {
        let (mut running, out) = stalled(&cluster, line);
        running.child.kill().unwrap();
        running.child.wait().unwrap();
        let text = format!("{{{}", read_to_string(out).unwrap());
        cluster.run(&words("import -"), text.as_bytes()).fails(2, "incomplete: export again");
    }
}

#[test]
fn the_output_of_a_command_that_loses_its_node_is_not_imported() {
    let target = Cluster::start();
    let mut cluster = filled();
    let started =
        ["export --no-snapshot", "scan -o json"].map(|line| stalled(&cluster, &format!("{line} --timeout 2s")));
    cluster.nodes.kill(1).unwrap();

    for (running, out) in started {
        let text = format!("{{{}", read_to_string(out).unwrap());
        assert_ne!(running.wait_for_exit().0, 0);
        target.run(&words("import -"), text.as_bytes()).fails(2, "export again");
    }

    let unconnected = cluster.kv("export --timeout 100ms");
    target.run(&words("import -"), &unconnected.bytes).fails(2, "export again");
}
