//! Short `chaos` runs, which inject faults into real server processes and check every response.

use std::{fs, path::Path, process::Command, time::Duration};

use kv_judge::records::chaos;
use kv_tests::harness::{Process, until};
use rustix::process::Signal;

use crate::programs;

/// Number of injected faults after which the chaos run stops. A time limit would give a busy machine less coverage than
/// an idle one.
const FAULTS: u64 = 4;
/// The line that a run prints once its final rolling restart has finished.
const RESTARTED: &str = "restart     all nodes, one at a time";

#[test]
fn real_processes_give_no_wrong_answer_under_kills_pauses_and_partitions() {
    let mut directory = tempfile::tempdir().unwrap();
    let record = directory.path().join("chaos.jsonl");

    let mut run = Command::new(env!("CARGO_BIN_EXE_chaos"));
    run.args(["--loopback", "--nemesis", "kill,pause,partition", "--faults", &FAULTS.to_string(), "--secs", "300"]);
    run.args(["--shards", "3", "--tasks", "6", "--pause-ms", "60"]);
    run.arg("--server").arg(programs::directory().join("kv-server"));
    run.arg("--directory").arg(directory.path().join("run")).arg("--campaign").arg(&record);
    let ran = run.output().unwrap();

    // Keep the directory if the run failed. It contains the history and logs, and the report refers to it.
    directory.disable_cleanup(!ran.status.success());
    let report = format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    assert!(ran.status.success(), "{report}");

    let runs = chaos::read_all(&fs::read_to_string(record).unwrap()).unwrap();
    assert!(runs[0].faults.values().sum::<u64>() >= FAULTS, "{report}");
    assert!(report.contains(RESTARTED), "{report}");
}

#[test]
#[ignore = "slow"]
fn an_aged_cluster_with_idle_shards_completes_a_rolling_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut run = Command::new(env!("CARGO_BIN_EXE_chaos"));
    run.args(["--loopback", "--aged", "--secure", "--nemesis=none", "--tasks=6", "--pause-ms=60", "--directory=run"]);
    run.arg("--server").arg(programs::directory().join("kv-server")).current_dir(directory.path());
    let ended = Process::spawn_logged(&mut run, &directory.path().join("log")).unwrap().wait();

    let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
    let log = read("log");
    assert_eq!(ended.unwrap().code(), Some(0), "{log}");
    assert!(log.contains(RESTARTED), "{log}");

    // The metrics were saved just before the restart, which proves little unless some data shard had an empty log.
    let metrics = read("run/node-1.metrics");
    let logs: Vec<_> = metrics.lines().filter(|line| line.starts_with("kv_shard_log_bytes{")).collect();
    assert!(logs.iter().any(|line| !line.contains(r#"shard="0""#) && line.ends_with(" 0")), "{logs:?}");
}

/// A script that waits for the workload's writes. A run stops when its command exits, and fails if none of them was
/// acknowledged by then. One write's response may be lost, so it waits for more keys than a single transaction writes.
const AWAITS_WRITES: &str = r#"until [ "$("$KV" scan transactions/ -o json | wc -l)" -gt 4 ]; do sleep 1; done"#;

/// Starts a small `kv-test chaos` run in `directory`, redirecting its output to the file `log` there.
fn start(directory: &Path, arguments: &[&str]) -> Process {
    let mut run = Command::new(env!("CARGO_BIN_EXE_kv-test"));
    run.args(["chaos", "--loopback", "--shards", "3", "--tasks", "3", "--directory", "run"]);
    run.args(["--workload", "transactions", "--server"]).arg(programs::directory().join("kv-server"));
    run.args(arguments).current_dir(directory).env("KV", programs::directory().join("kv")).env("KV_TIMEOUT", "2m");
    Process::spawn_logged(&mut run, &directory.join("log")).unwrap()
}

#[test]
#[ignore = "slow"]
fn an_application_reaches_a_secure_cluster_and_either_command_fails_the_run() {
    let outlives_a_node = r#"nodes=$(grep -ls kv-server $(grep -ls "^$(grep PPid /proc/$PPID/status)$" /proc/*/status))
        [ "$nodes" ] && "$KV" put a b && while ls $nodes > /dev/null; do sleep 1; done"#;
    let needs_its_token = r#""$KV" put a b && ! env -u KV_TOKEN "$KV" get a"#;

    for (command, every_ms, status, said) in [
        (format!("{outlives_a_node} && {AWAITS_WRITES}").as_str(), "2000", 0, "application passed"),
        (format!("{needs_its_token} && {AWAITS_WRITES}").as_str(), "3600000", 2, "APPLICATION NOT TESTED"),
        ("true", "2000", 1, "APPLICATION --verify failed: exit status: 3"),
        ("exit 7", "2000", 1, "APPLICATION the command failed: exit status: 7"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let arguments = ["--secure", "--every-ms", every_ms, "--verify", r#""$KV" get a"#, "--", "sh", "-c", command];
        let ended = start(directory.path(), &arguments).wait();

        let log = fs::read_to_string(directory.path().join("log")).unwrap();
        assert_eq!(ended.unwrap().code(), Some(status), "{log}");
        assert!(log.contains(said), "{log}");
        assert_eq!(is_green(directory.path()), said == "application passed", "{log}");
    }
}

#[test]
#[ignore = "slow"]
fn a_command_needs_no_fault_if_none_was_requested() {
    let directory = tempfile::tempdir().unwrap();
    let ended = start(directory.path(), &["--nemesis=none", "--", "sh", "-c", AWAITS_WRITES]).wait();

    let log = fs::read_to_string(directory.path().join("log")).unwrap();
    assert_eq!(ended.unwrap().code(), Some(0), "{log}");
}

#[test]
#[ignore = "slow"]
fn the_output_of_a_failed_command_is_saved_and_its_end_is_in_the_report() {
    let fails = "seq -f 'line %g.' 20000; echo '<reason>' >&2; exit 7";
    for (verify, command, file) in [("true", fails, "command-1.output"), (fails, "true", "verify.output")] {
        let directory = tempfile::tempdir().unwrap();
        let ended = start(directory.path(), &["--verify", verify, "--", "sh", "-c", command]).wait();
        let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();

        let log = read("log");
        let (live, summary) = log.split_once("\nAPPLICATION ").expect(&log);
        assert_eq!(ended.unwrap().code(), Some(1), "{summary}");
        assert!(live.contains("line 1.\n"), "the output is still shown while the command runs");
        assert!(summary.contains(file), "{summary}");
        assert!(summary.contains("| line 20000.\n"), "{summary}");
        assert!(summary.lines().count() < 40, "{summary}");
        assert!(read("run/run.html").contains("line 20000."));

        let saved = read(&format!("run/{file}"));
        assert_eq!(saved.lines().count(), 20_001);
        assert!(saved.contains("<reason>\n"));
    }
}

fn is_green(directory: &Path) -> bool {
    fs::read_to_string(directory.join("run/run.html")).unwrap().contains("Every promise was held")
}

#[test]
#[ignore = "slow"]
fn a_short_command_is_repeated_until_it_has_met_faults() {
    for (faults, status, expected) in [("--nemesis=pause", 0, "application passed"), ("--faults=1", 2, "saw only")] {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [faults, "--min-faults=4", "--every-ms=200", "--", "sh", "-c", "sleep 0.2; echo >> runs"];
        let ended = start(directory.path(), &arguments).wait();

        let log = fs::read_to_string(directory.path().join("log")).unwrap();
        assert_eq!(ended.unwrap().code(), Some(status), "{log}");
        assert!(log.contains(expected), "{log}");
        assert!(fs::read(directory.path().join("runs")).unwrap().len() > 1, "{log}");
    }
}

#[test]
#[ignore = "slow"]
fn each_fault_of_an_application_reaches_its_copies() {
    // Each copy of the script exits once one of its puts has been acknowledged, the history contains every fault, and the
    // script has itself observed the process faults (pause and restart).
    let script = r#"trap 'touch resumed' CONT
        [ -e "started-$KV_TEST_COPY" ] && touch restarted
        touch "started-$KV_TEST_COPY"
        met() { for fault; do grep -q "\"$fault\"" "$KV_TEST_DIRECTORY/run.jsonl" || return; done; }
        until [ -n "$wrote" ] && [ -e resumed ] && [ -e restarted ] && met isolate app-cut app-answers; do
            "$KV" put "copy/$KV_TEST_COPY" "$KV_TEST_HTTP" --timeout 2s > /dev/null 2>&1 && wrote=yes
            sleep 0.3
        done"#;
    let directory = tempfile::tempdir().unwrap();
    let options = "--application-faults --nemesis=none --copies=2 --app-pause-secs=1 --secs=300 --timeout-secs=300";
    let verify = r#""$KV" get copy/1 | grep -q ^http://127"#;
    let arguments: Vec<_> = options.split(' ').chain(["--verify", verify, "--", "sh", "-c", script]).collect();
    let ended = start(directory.path(), &arguments).wait();

    let log = fs::read_to_string(directory.path().join("log")).unwrap();
    assert_eq!(ended.unwrap().code(), Some(0), "{log}");
    assert!(directory.path().join("started-2").exists(), "{log}");
}

#[tokio::test]
#[ignore = "slow"]
async fn even_the_daemons_of_an_application_end_with_a_run_that_is_interrupted_or_killed() {
    for signal in [Signal::INT, Signal::KILL] {
        let directory = tempfile::tempdir().unwrap();
        // Also signal the keeper (the command's supervisor process), as happens when CI signals every process in a job.
        let script = "kill $PPID; (setsid sleep 600 & echo $! $$ > new; mv new ids); sleep 600";
        let mut run = start(directory.path(), &["--", "sh", "-c", script]);
        let read_ids = async || fs::read_to_string(directory.path().join("ids"));
        let ids = until(Duration::from_mins(3), read_ids).await.unwrap();

        run.signal(signal);
        let ended = run.wait().unwrap();
        let is_left = |id: &&str| Path::new("/proc").join(id).exists();
        let grace_period = Duration::from_secs(if signal == Signal::KILL { 60 } else { 0 });
        until(grace_period, async || ids.split_whitespace().find(is_left).map_or(Ok(()), Err)).await.unwrap();

        if signal == Signal::INT {
            assert_eq!(ended.code(), Some(2));
            assert!(!is_green(directory.path()));
        }
    }
}
