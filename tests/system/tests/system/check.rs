//! Tests `kv-test check` as users run it: on a history file, and against their own cluster.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use kv_client::admin::Rights;
use kv_judge::history::run::Run;
use kv_server::testing::TestCluster;
use kv_tests::harness::{Process, until};
use rustix::process::Signal;

use crate::programs;

const WAIT: Duration = Duration::from_mins(5);

/// Starts `kv-test check` on the file `history` in `directory`, redirecting its output to the file `log` there.
fn start(directory: &Path, arguments: &[&str]) -> Process {
    let mut check = Command::new(env!("CARGO_BIN_EXE_kv-test"));
    check.current_dir(directory).env("KV_CONTEXTS", "contexts").args(["check", "history"]).args(arguments);
    Process::spawn_logged(&mut check, &directory.join("log")).unwrap()
}

async fn expect_status(mut process: Process, directory: &Path, expected: i32) -> String {
    let status = until(WAIT, async || process.exit_status().ok_or("it still runs")).await.unwrap();
    let log = fs::read_to_string(directory.join("log")).unwrap();
    assert_eq!(status.code(), Some(expected), "{log}");
    log
}

#[tokio::test]
async fn the_model_is_inferred_from_the_file_and_its_text_cannot_control_the_terminal() {
    let register = "[{:process 0 :type :invoke :f :read} {:process 0 :type :ok :f :read :value \"\x1b[2J\"}]";
    let call = r#"{"process":0,"type":"invoke","value":[["append",1,1]]}"#;
    let lists = format!("{call}\n{}", call.replace("invoke", "ok"));

    for (text, status, expected_text) in
        [(register, 1, "linearizability"), (&lists, 0, "serializability"), ("\n{:a", 3, "line 2")]
    {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("history"), text).unwrap();
        let log = expect_status(start(directory.path(), &[]), directory.path(), status).await;
        assert!(log.contains(expected_text), "{log}");
        assert!(!log.contains('\x1b'), "{log}");
    }
}

#[tokio::test]
async fn a_saved_history_is_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let history = directory.join("history");

    // An empty file, as from `mktemp`, holds nothing that could be lost.
    fs::write(&history, "").unwrap();
    expect_status(start(directory, &["--generate", "10"]), directory, 0).await;
    let saved = fs::read(&history).unwrap();

    for arguments in [&["--generate", "20"][..], &["--cluster"], &["--context", "staging"]] {
        let log = expect_status(start(directory, arguments), directory, 3).await;
        assert!(log.contains("history already exists"), "{log}");
        assert_eq!(fs::read(&history).unwrap(), saved);
    }
}

#[tokio::test]
async fn registers_and_transactions_in_one_file_get_one_verdict() {
    for (value, list, status, verdict) in
        [("nil", "[]", 0, "ok"), ("7", "[]", 1, "VIOLATED"), ("nil", "[7]", 1, "VIOLATED")]
    {
        let text =
            format!("0 :invoke :read nil\n0 :ok :read {value}\n0 :invoke :txn [[:r :x]]\n0 :ok :txn [[:r :x {list}]]");
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("history"), text).unwrap();
        let log = expect_status(start(directory.path(), &[]), directory.path(), status).await;

        assert_eq!(log.matches("verdict").count(), 1, "{log}");
        assert!(log.contains(&format!("verdict  {verdict}")), "{log}");
        assert!(log.contains("Transactions\nhistory  1 operation of 1 client on 1 key:"), "{log}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_context_of_kv_reaches_a_secure_cluster_whose_own_keys_stay() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let cluster = TestCluster::start_secure(1).await.unwrap();
    let client = kv_client::Client::builder().url(&cluster.url()).unwrap().deadline(WAIT).connect().await.unwrap();
    client.put("register/0/0", "mine").await.unwrap();

    let user = client.admin().add_user("tester", Rights::default().write_all().monitor()).await.unwrap();
    fs::write(directory.join("token"), user.token.reveal()).unwrap();
    let mut add = Command::new(programs::directory().join("kv"));
    add.args(["context", "add", "staging", cluster.url().split('&').next().unwrap(), "--token-stdin"]);
    add.env("KV_CONTEXTS", directory.join("contexts")).stdin(fs::File::open(directory.join("token")).unwrap());
    assert!(add.stderr(Stdio::null()).status().unwrap().success());

    let check = start(directory, &["--context", "staging", "--secs", "3", "--workload", "register,transactions"]);
    let log = expect_status(check, directory, 0).await;
    assert!(log.contains("committed transaction"), "{log}");

    let left: Vec<_> = client.scan_prefix("register/").await.unwrap().into_iter().map(|entry| entry.value).collect();
    assert_eq!(left, ["mine"]);
    assert!(client.scan_prefix("transactions/").await.unwrap().is_empty());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_fault_is_ended_and_recorded_after_a_failure_or_an_interrupt() {
    let cluster = TestCluster::start(1).await.unwrap();
    let url = cluster.url();
    for (begin, is_interrupted) in [("touch active; false", false), ("touch active begun", true)] {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let load = ["--cluster", &url, "--secs", "600", "--workload", "register"];
        let mut check = start(directory, &[&load[..], &["--fault-secs", "1", "--fault", begin, "rm active"]].concat());
        if is_interrupted {
            until(WAIT, async || fs::metadata(directory.join("begun"))).await.unwrap();
            check.signal(Signal::INT);
        }

        expect_status(check, directory, 3).await;
        assert!(!directory.join("active").exists());
        assert!(Run::read(fs::read(directory.join("history")).unwrap().as_slice()).unwrap().records_faults());
    }
}
