//! Tests the `kv` CLI against a fake cluster: output, exit codes and error messages.

use crate::fake;

use std::{
    fs,
    io::Write,
    os::unix::fs::PermissionsExt,
    process::{Command, Output, Stdio},
};

use fake::{Cluster, Stage, WriteFault};
use kv_proto::v1;
use kv_server::testing::until;
use serde_json::Value;

/// Runs `kv` against `cluster` with the given arguments, passing `input` on stdin.
fn kv_with(cluster: &Cluster, args: &[&str], input: &[u8]) -> Output {
    run(&[("KV_ENDPOINTS", &cluster.url())], args, input)
}

/// Runs `kv` with only the given environment variables set, passing `input` on stdin.
pub(crate) fn run(variables: &[(&str, &str)], args: &[&str], input: &[u8]) -> Output {
    let mut child = Command::new(env!("CARGO_BIN_EXE_kv"))
        .env_clear()
        .envs(variables.iter().copied())
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    // The process may have exited without reading its stdin.
    let _unread = child.stdin.take().expect("piped").write_all(input);
    child.wait_with_output().expect("it ends")
}

fn kv(cluster: &Cluster, args: &[&str]) -> Output {
    kv_with(cluster, args, b"")
}

fn code(output: &Output) -> i32 {
    output.status.code().expect("no signal")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("JSON: {output:?}"))
}

#[test]
fn a_pipe_gets_the_exact_bytes() {
    let cluster = Cluster::start(3);
    let value = b"\x00line\nno newline at the end \xff";
    let put = kv_with(&cluster, &["put", "hello", "-"], value);
    assert_eq!((code(&put), put.stdout.as_slice()), (0, b"1\n".as_slice()), "{put:?}");
    let get = kv(&cluster, &["get", "hello"]);
    assert_eq!((code(&get), get.stdout.as_slice()), (0, value.as_slice()));
    let get = json(&kv(&cluster, &["get", "hello", "-o", "json"]));
    assert_eq!((&get["key"], &get["revision"]), (&"hello".into(), &1.into()));
    assert!(get["value_hex"].as_str().unwrap().ends_with("ff"));
}

#[test]
fn exit_codes_show_the_result() {
    let cluster = Cluster::start(1);
    let absent = kv(&cluster, &["get", "nothing"]);
    assert_eq!((code(&absent), absent.stdout.len()), (3, 0));
    assert_eq!(code(&kv(&cluster, &["put", "a", "1", "--if-absent"])), 0);
    let conflict = kv(&cluster, &["put", "a", "2", "--if-absent"]);
    assert_eq!(code(&conflict), 4);
    assert!(text(&conflict.stderr).contains("Read the key"), "{conflict:?}");
    assert_eq!(code(&kv(&cluster, &["put", "a", "2", "--if-revision", "1"])), 0);
    assert_eq!(code(&kv(&cluster, &["put", "", "2"])), 2);
    assert_eq!(code(&kv(&cluster, &["put", "a"])), 2);
    assert_eq!(code(&kv(&cluster, &["--endpoints", "nowhere", "get", "a"])), 2);
    let (_kept, refusing) = fake::refusing_address();
    let twice = format!("{refusing},{refusing}");
    let nobody = kv(&cluster, &["--endpoints", &twice, "--timeout", "100ms", "get", "a"]);
    assert_eq!(code(&nobody), 5);
    assert!(text(&nobody.stderr).contains("KV_ENDPOINTS"), "{nobody:?}");
    assert_eq!(text(&nobody.stderr).matches("refused").count(), 1, "{nobody:?}");

    cluster.store.lock().write_faults.push_back(WriteFault::Silence);
    let unknown = kv(&cluster, &["--timeout", "300ms", "put", "a", "3"]);
    assert_eq!(code(&unknown), 8, "{unknown:?}");
    assert!(text(&unknown.stderr).contains("once or not at all"), "{unknown:?}");

    assert_eq!(code(&kv(&cluster, &["del", "a"])), 0);
    assert_eq!(kv(&cluster, &["del", "a", "-o", "table"]).stdout, b"OK  the key was absent, nothing changed\n");
}

#[test]
fn a_timeout_that_was_too_short_is_reported_as_the_cause() {
    let cluster = Cluster::start(1);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let short = kv(&cluster, &["--endpoints", &address, "--timeout", "1ms", "put", "a", "1"]);
    assert_eq!(code(&short), 5, "{short:?}");
    let printed = text(&short.stderr);
    assert!(printed.contains("no node answered within 1ms"), "{printed}");
    assert!(printed.contains("--timeout"), "{printed}");
}

#[test]
fn a_value_may_begin_with_a_dash() {
    let cluster = Cluster::start(1);
    for value in ["-5", "-h", "--help", "-----BEGIN CERTIFICATE-----"] {
        let put = kv(&cluster, &["put", "a", value, "--timeout", "20s"]);
        assert_eq!((code(&put), kv(&cluster, &["get", "a"]).stdout.as_slice()), (0, value.as_bytes()), "{put:?}");
    }
    let help = kv(&cluster, &["put", "-h"]);
    assert_eq!(code(&help), 0, "{help:?}");
    assert!(text(&help.stdout).contains("kv put key -- --file"), "{help:?}");
}

#[test]
fn status_shows_nodes_and_shards_and_can_wait() {
    let cluster = Cluster::start(3);
    let status = kv(&cluster, &["status", "--wait", "5s"]);
    assert_eq!(code(&status), 0, "{status:?}");
    let shown = text(&status.stdout);
    assert!(shown.contains("3 nodes  3 shards"), "{shown}");
    assert!(shown.contains("1: 0  2: 1  3: 2"), "{shown}");
    assert!(shown.contains("3 + meta"), "{shown}");
    assert!(shown.contains("\nmeta "), "{shown}");
    assert!(shown.contains("1.2.3 (0123456789)"), "{shown}");
    let status = json(&kv(&cluster, &["status", "-o", "json"]));
    assert_eq!((&status["whole"], &status["shards"][3]["leader"]), (&true.into(), &1.into()));

    cluster.store.lock().caught_up = Some(false);
    let behind = kv(&cluster, &["status", "--wait", "300ms"]);
    assert_eq!(code(&behind), 6, "{behind:?}");
    assert!(text(&behind.stderr).contains("not every node had caught up"), "{behind:?}");

    cluster.store.lock().leaders.insert(2, 0);
    let waited = kv(&cluster, &["status", "--wait", "300ms"]);
    assert_eq!(code(&waited), 6);
    assert!(text(&waited.stderr).contains("no leader: shard 2"), "{waited:?}");
}

#[test]
fn a_benchmark_reports_its_results_and_its_command() {
    let cluster = Cluster::start(1);
    let bench = kv(&cluster, &["bench", "--count", "2000", "--keys", "50", "--out", "20", "--fill", "-o", "json"]);
    assert_eq!(code(&bench), 0, "{bench:?}");
    let report = json(&bench);
    let puts = report["put"]["count"].as_u64().unwrap();
    let gets = report["get"]["count"].as_u64().unwrap();
    assert_eq!((puts + gets, report["get"]["found"].as_u64()), (2_000, Some(gets)));
    assert_eq!(report["errors"], serde_json::json!({}));
    assert!(report["command"].as_str().unwrap().contains("--out 20"));
    assert!(cluster.store.lock().keys() == 50);
    let bench = kv(&cluster, &["bench", "--count", "200", "--keys", "50", "--distribution", "new", "--remove"]);
    assert_eq!((code(&bench), cluster.store.lock().keys()), (0, 0), "{bench:?}");
    let bench = kv(&cluster, &["bench", "--duration", "50ms", "--mix", "get"]);
    assert!(text(&bench.stdout).contains("repeat with: kv --endpoints"), "{bench:?}");
}

fn refusal() -> WriteFault {
    let mut detail = v1::ErrorDetail::default();
    detail.set_kind(v1::ErrorKind::Invalid);
    detail.set_outcome(v1::Outcome::NotApplied);
    WriteFault::Refuse(detail)
}

/// Runs a put benchmark against a new fake node with the given faults injected. Returns the command's output and the
/// session stamps (idempotency keys) of the writes that reached the node.
fn bench_with(faults: Vec<WriteFault>, options: &str) -> (Output, Vec<(u64, u64, u64)>) {
    let cluster = Cluster::start(1);
    cluster.store.lock().write_faults.extend(faults);
    let words = format!("bench --mix put -o json {options}");
    let bench = kv(&cluster, &words.split(' ').collect::<Vec<_>>());
    (bench, cluster.store.lock().stamps())
}

#[tokio::test]
async fn a_counted_benchmark_fails_with_its_operations() {
    for (fault, timeout, exit, name) in
        [(refusal(), "60s", 1, "Invalid, not applied"), (WriteFault::Silence, "1s", 8, "Timeout, outcome unknown")]
    {
        // A stall on a busy machine can fail additional requests or cause the faulty put to be retried. If so, rerun
        // the benchmark.
        let bench = until(async || {
            let (bench, _) = bench_with(vec![fault.clone()], &format!("--timeout {timeout} --count 5"));
            if !bench.stdout.is_empty() && json(&bench)["operations"] == 4 { Ok(bench) } else { Err(bench) }
        })
        .await;

        assert_eq!(code(&bench), exit, "{bench:?}");
        assert_eq!(json(&bench)["all_errors"][name], 1, "{bench:?}");
        assert!(text(&bench.stderr).contains(name), "{bench:?}");
    }
}

#[tokio::test]
async fn a_timed_benchmark_reports_failures_outside_its_window_and_fails_without_any_success() {
    let timed = "--out 1 --warm-up 200ms --duration 500ms";

    // If the rejection arrives late, the put is retried and succeeds. If so, rerun the benchmark.
    let refused_early = until(async || {
        let (bench, stamps) = bench_with(vec![refusal()], &format!("{timed} --timeout 60s"));
        if stamps.first() == stamps.get(1) { Err(bench) } else { Ok(bench) }
    })
    .await;
    // On a busy machine, the measurement window can elapse without a single response.
    assert_eq!(code(&refused_early) == 0, json(&refused_early)["operations"] != 0, "{refused_early:?}");
    assert!(text(&refused_early.stderr).contains("1  Invalid, not applied"), "{refused_early:?}");

    // The timeout must be long enough to send a put and to fetch the node's status for the report.
    let mut timeout_secs = 0;
    let timed_out_late = until(async || {
        timeout_secs += 1;
        let (bench, stamps) = bench_with(vec![WriteFault::Silence; 100], &format!("{timed} --timeout {timeout_secs}s"));
        if stamps.is_empty() || bench.stdout.is_empty() { Err(bench) } else { Ok(bench) }
    })
    .await;
    assert_eq!(code(&timed_out_late), 8, "{timed_out_late:?}");
}

#[test]
fn a_shell_gets_its_completion_without_a_cluster() {
    let output = Command::new(env!("CARGO_BIN_EXE_kv")).args(["completion", "bash"]).output().unwrap();
    assert!(output.status.success());
    assert!(text(&output.stdout).contains("_kv()"));
}

/// Normalizes command output for comparison: replaces each fake node's address with one like `host1:7101`, and
/// separates columns by exactly two spaces.
fn normalize_output(cluster: &Cluster, output: &[u8]) -> String {
    let nodes = cluster.store.lock().map.nodes.clone();
    let named = nodes
        .iter()
        .fold(text(output), |text, node| text.replace(&node.client_address, &format!("host{}:7101", node.node)));
    collapse_padding(&named)
}

/// Collapses the padding between table columns to exactly two spaces.
fn collapse_padding(text: &str) -> String {
    let lines =
        text.lines().map(|line| line.split("  ").filter(|cell| !cell.is_empty()).map(str::trim).collect::<Vec<_>>());
    lines.map(|cells| cells.join("  ") + "\n").collect()
}

/// Runs a `kv` command and asserts that `docs/command-line.md` shows it with the same output.
fn run_documented(cluster: &Cluster, args: &[&str]) -> Output {
    let output = kv(cluster, args);
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/command-line.md");
    let page = collapse_padding(&fs::read_to_string(page).expect("the page is there"));
    let expected = normalize_output(cluster, &[&output.stdout[..], &output.stderr].concat());
    let expected = format!("$ kv {}\n{expected}", args.join(" "));
    assert!(page.contains(&expected), "docs/command-line.md does not show this:\n{expected}");
    output
}

/// Starts a fake cluster of four nodes in three zones, with membership changes enabled. Node 4 has just joined.
fn four_node_cluster() -> Cluster {
    let mut cluster = Cluster::start(3);
    cluster.raise_level();
    cluster.join(4);
    for (node, zone) in cluster.store.lock().map.nodes.iter_mut().zip(["a", "b", "c", "b"]) {
        node.zone = zone.into();
    }
    cluster
}

#[test]
#[ignore = "slow"]
fn the_page_on_the_command_line_shows_real_output() {
    let cluster = four_node_cluster();
    cluster.store.lock().members.stage_max = Some(Stage::Entries);
    assert_eq!(code(&run_documented(&cluster, &["node", "drain", "2"])), 0);
    while !text(&kv(&cluster, &["node", "list"]).stdout).contains("62 %") {}
    run_documented(&cluster, &["node", "list"]);
    run_documented(&cluster, &["shard", "list"]);
    let status = normalize_output(&cluster, &kv(&cluster, &["status"]).stdout);
    assert!(status.contains("b  ready, draining"), "{status}");
    assert!(status.contains("shards 1, 2, 3 and meta: 62 %"), "{status}");
    let status = json(&kv(&cluster, &["status", "-o", "json"]));
    assert_eq!(status["nodes"][1]["standing"], "draining");
    assert_eq!(status["shards"][1]["under_way"], "shard 1: 62 % sent to node 4");
    let nodes = json(&kv(&cluster, &["node", "list", "-o", "json"]));
    assert_eq!((&nodes["level"], &nodes["nodes"][1]["standing"]), (&7.into(), &"draining".into()));
    let shards = json(&kv(&cluster, &["shard", "list", "-o", "json"]));
    assert_eq!(shards["shards"][1]["planned_nodes"], serde_json::json!([1, 4, 3]));
    let expired_wait = run_documented(&cluster, &["node", "drain", "2", "--wait", "2"]);
    assert_eq!(code(&expired_wait), 6);

    let small = Cluster::start(3);
    small.raise_level();
    assert_eq!(code(&run_documented(&small, &["node", "remove", "3"])), 2);
    assert!(small.store.lock().members.operations.is_empty(), "it would have had to ask");
    assert_eq!(code(&kv(&small, &["node", "remove", "3", "--yes", "--wait", "60"])), 0);
}

#[test]
fn members_are_changed_in_the_words_that_people_type() {
    let mut cluster = four_node_cluster();
    let moved = kv(&cluster, &["shard", "move", "2", "--from", "node 3", "--to", "n4", "--wait", "1m"]);
    assert_eq!(
        (code(&moved), text(&moved.stdout)),
        (0, "the replica of shard 2 is on node 4\n".to_owned()),
        "{moved:?}"
    );
    assert!(text(&moved.stderr).contains("shard 2: 62 % sent to node 4\n"), "{moved:?}");
    let again = kv(&cluster, &["shard", "move", "2", "--from", "3", "--to", "4"]);
    let expected = "nothing to move: node 4 has a replica of shard 2, and node 3 has none\n";
    assert_eq!((code(&again), text(&again.stdout).as_str()), (0, expected), "{again:?}");
    let led = kv(&cluster, &["shard", "transfer", "meta", "--to", "3", "--wait", "60s", "-o", "json"]);
    let expected = serde_json::json!({ "done": true, "message": "node 3 leads the meta shard" });
    assert_eq!((code(&led), json(&led)), (0, expected), "{led:?}");
    cluster.kill(2);
    let removed = kv(&cluster, &["node", "remove", "2", "--wait", "1m"]);
    assert_eq!((code(&removed), text(&removed.stdout)), (0, "node 2 is removed\n".to_owned()), "{removed:?}");
    assert_eq!(text(&kv(&cluster, &["node", "remove", "2"]).stdout), "removed already\n");
}

#[test]
fn every_listing_says_what_the_cluster_is_missing() {
    let says = |cluster: &Cluster, note: &str| {
        for args in [&["status"][..], &["node", "list"], &["shard", "list"]] {
            let output = kv(cluster, args);
            assert!(text(&output.stdout).contains(note), "{note}: {output:?}");
        }
    };
    let mut cluster = Cluster::start(3);
    cluster.store.lock().map.level = 6;
    says(&cluster, "the cluster works at level 6; it rises to 7");
    cluster.store.lock().map.level = 1;
    says(&cluster, "this version serves no clients at level 1");
    cluster.raise_level();
    assert_eq!(json(&kv(&cluster, &["status", "-o", "json"]))["notes"], serde_json::json!([]));
    cluster.kill(2);
    says(&cluster, "add a node with `kv-server serve --peers ");
    says(&cluster, "like the others), and run `kv node remove 2`");
    let waited = kv(&cluster, &["status", "--wait", "300ms"]);
    assert!(text(&waited.stderr).contains("node 2 does not answer"), "{waited:?}");
    cluster.kill(3);
    cluster.store.lock().leaders.insert(2, 0);
    says(&cluster, "shard 2 has no majority while nodes 2 and 3 are down");
}

#[test]
fn a_node_that_is_back_is_dead_only_in_the_json() {
    let mut cluster = Cluster::start(3);
    cluster.raise_level();
    cluster.store.lock().map.standings = vec![v1::NodeStanding { node: 3, standing: v1::Standing::Dead.into() }];
    for command in [&["status"][..], &["node", "list"]] {
        let table = text(&kv(&cluster, command).stdout);
        assert!(table.contains("ready, rejoining"), "{table}");
        assert!(table.contains("node 3 is back"), "{table}");
        assert!(!table.contains("dead"), "{table}");
        assert!(!table.contains("add a node"), "{table}");

        let node = &json(&kv(&cluster, &[command, &["-o", "json"]].concat()))["nodes"][2];
        assert_eq!(node["standing"], "dead");
        assert_eq!(node["rejoining"], true);
    }

    cluster.kill(3);
    let table = text(&kv(&cluster, &["node", "list"]).stdout);
    assert!(table.contains("down, declared dead"), "{table}");
}

#[test]
fn status_waits_for_moves_only_if_it_is_asked_to() {
    let cluster = four_node_cluster();
    cluster.store.lock().members.stage_max = Some(Stage::Entries);
    assert_eq!(code(&kv(&cluster, &["node", "drain", "2"])), 0);
    assert_eq!(code(&kv(&cluster, &["status", "--wait", "1m"])), 0);
    let expired_wait = kv(&cluster, &["status", "--wait", "300ms", "--settled"]);
    assert_eq!(code(&expired_wait), 6, "{expired_wait:?}");
    assert!(text(&expired_wait.stderr).contains("had not settled"), "{expired_wait:?}");
    cluster.store.lock().members.stage_max = None;
    let settled = kv(&cluster, &["status", "--wait", "1m", "--settled"]);
    assert_eq!(code(&settled), 0, "{settled:?}");
    assert!(text(&settled.stdout).contains("node 2 is drained"), "{settled:?}");
}

#[test]
fn a_single_host_settles_once_its_member_has_joined_even_if_that_is_drained() {
    let mut cluster = Cluster::start(1);
    cluster.raise_level();
    cluster.store.lock().members.on_each_host = 2;
    // An upgrade hold at the newest level doesn't prevent members from joining.
    for holds_level in [true, false] {
        cluster.store.lock().members.holds_level = holds_level;
        let expired_wait = kv(&cluster, &["status", "--wait", "300ms", "--settled"]);
        assert!(text(&expired_wait.stderr).contains("node 1 runs members that have not joined"), "{expired_wait:?}");
    }
    cluster.join(2);
    let member_states = [(1, v1::Standing::Filling), (2, v1::Standing::Draining)];
    cluster.store.lock().map.hosts = vec![v1::HostMember { node: 2, host: 1 }];
    cluster.store.lock().map.standings =
        member_states.map(|(node, standing)| v1::NodeStanding { node, standing: standing.into() }).into();
    let settled = kv(&cluster, &["status", "--wait", "1m", "--settled"]);
    assert_eq!(code(&settled), 0, "{settled:?}");
}

#[test]
fn a_single_host_has_not_settled_between_two_splits() {
    let cluster = Cluster::start(1);
    cluster.raise_level();
    cluster.store.lock().map.standings = vec![v1::NodeStanding { node: 1, standing: v1::Standing::Filling.into() }];
    cluster.store.lock().members.outlook = Some(v1::Outlook { shards_min: 24, ..Default::default() });
    let expired_wait = kv(&cluster, &["status", "--wait", "300ms", "--settled"]);
    assert!(code(&expired_wait) != 0, "{expired_wait:?}");
    assert!(text(&expired_wait.stderr).contains("shards into 24"), "{expired_wait:?}");
}

#[test]
fn status_says_what_the_cluster_can_lose() {
    let status = |cluster: &Cluster| text(&kv(cluster, &["status"]).stdout);
    let alone = status(&Cluster::start(1));
    assert!(alone.contains("can lose now: 0 nodes; 4 shards with missing replicas"), "{alone}");
    assert!(alone.contains("3 shards and the meta shard have only one replica"), "{alone}");
    let mut cluster = four_node_cluster();
    assert!(status(&cluster).ends_with("can lose now: 1 node, 1 zone\n"), "{}", status(&cluster));
    cluster.store.lock().map.nodes[0].zone = "b".into();
    let crowded = status(&cluster);
    assert!(crowded.contains("1 node, 0 zones"), "{crowded}");
    assert!(crowded.contains("half of the replicas or more in one zone"), "{crowded}");
    cluster.kill(3);
    let printed = json(&kv(&cluster, &["status", "-o", "json"]));
    assert_eq!((&printed["node_failures_tolerated"], &printed["shards_missing_replicas"]), (&0.into(), &4.into()));
}

#[test]
fn status_waits_for_a_node_that_is_off_only_while_it_is_needed_and_settles_with_the_preferred_leaders() {
    let mut cluster = four_node_cluster();
    cluster.store.lock().members.stage_max = Some(Stage::Entries);
    assert_eq!(code(&kv(&cluster, &["node", "drain", "2"])), 0);
    cluster.kill(2);
    let expired_wait = kv(&cluster, &["status", "--wait", "300ms"]);
    assert_eq!(code(&expired_wait), 6, "{expired_wait:?}");
    assert!(text(&expired_wait.stderr).contains("node 2 still has replicas"), "{expired_wait:?}");
    cluster.store.lock().members.stage_max = None;
    assert_eq!(code(&kv(&cluster, &["status", "--wait", "1m", "--settled"])), 0);
    cluster.store.lock().leaders.insert(1, 3);
    let expired_wait = kv(&cluster, &["status", "--wait", "300ms", "--settled"]);
    assert_eq!(code(&expired_wait), 6, "{expired_wait:?}");
    assert!(text(&expired_wait.stderr).contains("shard 1 has another leader"), "{expired_wait:?}");
}

#[test]
fn a_removal_is_taken_back() {
    let cluster = Cluster::start(3);
    cluster.raise_level();
    cluster.store.lock().members.stage_max = Some(Stage::Planned);
    assert_eq!(code(&kv(&cluster, &["node", "remove", "2", "--yes"])), 0);
    for expected_text in
        ["node 2 stays, and takes replicas again\n", "nothing to cancel: node 2 is not being removed\n"]
    {
        assert_eq!(text(&kv(&cluster, &["node", "remove", "2", "--cancel"]).stdout), expected_text);
    }
    assert_eq!(code(&kv(&cluster, &["node", "remove", "9", "--cancel"])), 2);
}

#[test]
fn a_split_that_is_requested_twice_is_done_once() {
    let cluster = four_node_cluster();
    for (line, shards) in
        [("2", 4), ("2", 4), ("3 --once", 5), ("3", 5), ("2 --once", 5), ("2", 6), ("2 --again", 7), ("4 --once", 8)]
    {
        let args: Vec<_> = ["shard", "split", "--wait", "1m"].into_iter().chain(line.split(' ')).collect();
        assert_eq!((code(&kv(&cluster, &args)), cluster.store.lock().map.shards.len() - 1), (0, shards), "{line}");
    }
}

#[test]
fn a_node_that_its_peers_can_not_reach_is_named_with_address_and_reason() {
    let cluster = four_node_cluster();
    let peer = v1::UnreachedPeer { node: 4, address: "wrong:1".into(), reason: "refused\u{1b}[2J".into() };
    cluster.store.lock().members.unreached.push(peer);
    let sentence = "nodes 1, 2 and 3 can't reach node 4 at wrong:1: refused\\x1b[2J";
    let listed = text(&kv(&cluster, &["node", "list"]).stdout);
    assert!(listed.contains(sentence), "{listed}");
    assert_eq!(listed.matches("unreachable").count(), 1, "{listed}");
}

#[test]
fn invalid_membership_commands_report_their_cause() {
    let cluster = four_node_cluster();
    for (args, cause) in [
        (&["node", "drain", "two"][..], "this is no number; write its number"),
        (&["node", "drain", "9"], "the cluster has nodes 1, 2, 3 and 4"),
        (&["node", "drain", "host4:7201"], "this looks like an address"),
        (&["node", "remove", "host9:7201"], "no node has the address"),
        (&["shard", "move", "n2", "--from", "2", "--to", "4"], "this is a node, and a shard is wanted"),
        (&["shard", "move", "2", "--from", "1", "--to", "3"], "it has replicas on nodes 1, 2 and 3"),
        (&["node", "drain", "2", "--wait", "10M"], "m stands for minutes"),
    ] {
        let output = kv(&cluster, args);
        assert_eq!(code(&output), 2, "{output:?}");
        assert!(text(&output.stderr).contains(cause), "{output:?}");
    }
}

#[test]
fn a_context_keeps_its_token_out_of_arguments_and_output() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join(".config/kv/contexts.toml");
    let url = cluster.url();
    let with_token = format!("app:kv_hidden@{}", url.trim_start_matches("kv://"));
    let ran = |variable, line: &str| {
        let output = run(&[variable], &line.split(' ').collect::<Vec<_>>(), b"\xef\xbb\xbfkv_hidden\r\n\r\n");
        assert!(!format!("{output:?}").contains("hidden"), "{output:?}");
        code(&output)
    };
    assert_eq!(["--help", "get a"].map(|line| ran(("KV_ENDPOINTS", &with_token), line)), [0, 3]);

    let home = ("HOME", directory.path().to_str().expect("text"));
    for (line, expected) in [
        (&*format!("context add one {url} --token-stdin"), 0),
        (&format!("context add two {with_token}"), 2),
        (&format!("get a --endpoints {with_token}"), 2),
        (&format!("--endpoints {with_token} get a"), 2),
        (&format!("--endpoints {url} get a --context one"), 2),
        ("put a 1 --context one", 0),
        (&format!("context add one {url}"), 2),
        (&format!("context list kv_{:064}hidden", 0), 2),
        ("context use two", 2),
        ("context list", 0),
        ("get a", 0),
    ] {
        assert_eq!(ran(home, line), expected, "{line}");
    }

    for wrong in ["", "\u{fffd}kv_1"] {
        assert_eq!(code(&run(&[home, ("KV_TOKEN", wrong)], &["get", "a"], b"")), 2);
    }

    assert_eq!(fs::metadata(&path).expect("the file").permissions().mode() & 0o777, 0o600);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("its owner");
    assert_eq!([ran(home, "get a"), ran(home, &format!("get a --endpoints {url}"))], [2, 0]);
}
