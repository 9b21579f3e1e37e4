//! Tests periodic backups with `kv backup --every`.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    process::Command,
    sync::mpsc,
    thread,
};

use kv_server::testing::TestCluster;
use nix::sys::signal::Signal;

use super::{
    Cluster, block_until,
    interrupted::{assert_exits_with, spawn_until_stalled},
    json,
    pruning::rewrite,
    s3::{Fault, S3, URL},
};
use crate::cli_data::{Running, TIMEOUT, words};

/// Captures a running command's stderr. Returns a closure that takes a list of strings, and blocks until the command
/// prints a line that contains one of them.
fn log_of(running: &mut Running) -> impl Fn(&[&str]) + use<> {
    let log = BufReader::new(running.child.stderr.take().unwrap());
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || log.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    move |texts| {
        block_until(|| {
            let line = lines.recv_timeout(TIMEOUT).expect("the command keeps running");
            texts.iter().any(|text| line.contains(text))
        });
    }
}

#[test]
fn a_failed_run_is_reported_and_repeated_and_a_signal_ends_the_series() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.ok("put price high");
    s3.inject_fault("PUT backups/", 1, Fault::RespondAtFirst(1, "403 Forbidden", "AccessDenied"));

    let series = cluster.spawn(&format!("backup {URL} --every 1ms --keep 2 -o json"), None);
    let removed: Vec<_> = (0..4).map(|_| json(&series.line())["removed"].as_u64().unwrap()).collect();
    assert_eq!(removed, [0, 0, 0, 2], "the run after the failure prunes, and then every second");

    series.signal(Signal::SIGTERM);
    assert_exits_with(series, 0, "this command tries again");
    assert_eq!(cluster.ok(&format!("backup get {URL} price")), "high");
}

#[test]
fn the_store_is_free_between_runs_and_after_a_signal_within_one() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    let interrupted = spawn_until_stalled(&s3, &cluster, "backup --every 1h", "PUT files/", 0);
    interrupted.signal(Signal::SIGTERM);
    assert_exits_with(interrupted, 0, "");
    s3.heal();

    let resting = cluster.spawn(&format!("backup {URL} --every 1h"), None);
    resting.line();
    cluster.back_up(URL);
    resting.signal(Signal::SIGINT);
    assert_exits_with(resting, 0, "");
}

#[test]
fn runs_between_prunes_list_no_files_and_still_replace_one_that_was_cut_short() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 1000);
    let series = spawn_until_stalled(&s3, &cluster, "backup --every 1ms -o json", "PUT backups/", 2);
    let listings = s3.requests("GET /bucket?list-type=2&prefix=kv/hashes/");
    assert_eq!(listings, 2, "only the first run lists them, before and after its copies");

    for file in s3.names("files/") {
        s3.write(&file, Some(vec![0]));
    }
    s3.heal();
    let fourth = (0..4).map(|_| json(&series.line())).collect::<Vec<_>>().remove(3);
    drop(series);
    let verified = cluster.ok(&format!("backup verify {URL} --at {}", fourth["id"].as_str().unwrap()));
    assert!(verified.ends_with(": 100 keys\n"), "{verified}");
}

#[test]
#[ignore = "slow"]
fn periodic_backups_survive_a_cluster_outage() {
    let mut cluster = Cluster::start();
    let url = cluster.path("store");
    let series = cluster.spawn(&format!("backup {url} --every 200ms --timeout 1s"), None);
    series.line();

    cluster.nodes.kill(1).unwrap();
    cluster.nodes.restart(1).unwrap();
    cluster.ok("put price later");
    block_until(|| cluster.kv(&format!("backup get {url} price")).out == "later");
}

#[test]
fn wrong_usage_and_a_denial_end_the_series() {
    let mut cluster = Cluster::of(TestCluster::start_secure_with(1, None, |config| config.shards = 1));
    let backup = format!("backup {} --every", cluster.path("store"));
    for (rest, cause) in [("0", "above 0"), ("1s --protect", "--protect"), ("1s --encrypt-to nobody", "public key")] {
        assert_exits_with(cluster.spawn(&format!("{backup} {rest}"), None), 2, cause);
    }

    cluster.variables = vec![("KV_TOKEN", cluster.ok("user add app --all-keys").trim().to_owned())];
    assert_exits_with(cluster.spawn(&format!("{backup} 1s"), None), 7, "No backup was made");
}

#[test]
fn periodic_backups_survive_a_briefly_missing_certificate() {
    let cluster = Cluster::of(TestCluster::start_secure_with(1, None, |config| config.shards = 1));
    let authority = cluster.nodes.certificates().unwrap().join("ca.pem");
    let mut series = cluster.spawn(&format!("backup {} --every 100ms", cluster.path("store")), None);
    series.line();

    let aside = cluster.path("aside");
    std::fs::rename(&authority, &aside).unwrap();
    let mut warnings = BufReader::new(series.child.stderr.take().unwrap()).lines();
    assert!(warnings.any(|line| line.unwrap().contains("tries again")));

    std::fs::rename(&aside, &authority).unwrap();
    series.lines.try_iter().for_each(drop);
    series.line();
}

#[test]
fn periodic_backups_survive_a_denial_after_a_success() {
    let mut cluster = Cluster::of(TestCluster::start_secure_with(1, None, |config| config.shards = 1));
    let url = cluster.path("store");
    cluster.variables = vec![("KV_TOKEN", cluster.ok("user add timer --backup").trim().to_owned())];
    let mut series = cluster.spawn(&format!("backup {url} --every 100ms"), None);
    let wait_for = log_of(&mut series);
    series.line();

    cluster.variables.clear();
    cluster.ok("user rights timer --monitor");
    wait_for(&["tries again"]);

    cluster.ok("put price later");
    cluster.ok("user rights timer --backup");
    block_until(|| cluster.kv(&format!("backup get {url} price")).out == "later");
}

#[test]
fn periodic_backups_survive_an_encrypted_backup_in_the_store() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let mut series = cluster.spawn(&format!("backup {url} --every 500ms"), None);
    let wait_for = log_of(&mut series);
    series.line();

    let encrypted = format!("backup {url} --encrypt-to {}", cluster.identity("identity").1);
    block_until(|| cluster.kv(&encrypted).code == 0);
    wait_for(&["tries again"]);

    block_until(|| cluster.kv(&format!("backup {url} --no-encryption")).code == 0);
    cluster.ok("put price later");
    block_until(|| cluster.kv(&format!("backup get {url} price")).out == "later");
}

#[test]
fn a_series_ends_once_the_cluster_was_recovered_without_its_nodes() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let series = cluster.spawn(&format!("backup {url} --every 100ms -o json"), None);
    let first = json(&series.line());

    // The future date keeps this backup the newest, regardless of what the running command adds in the meantime.
    let leap = |manifest: &mut serde_json::Value| manifest["shards"][1]["revision"] = kv_core::leap::LEAP_MIN.into();
    rewrite(&url, first["id"].as_str().unwrap(), "2999-01-30T10:00", leap);
    assert_exits_with(series, 2, "recovered without them");
}

#[test]
#[cfg(target_os = "linux")]
fn periodic_backups_survive_a_full_disk_under_their_output() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let full = || File::options().write(true).open("/dev/full").unwrap();
    let mut command = cluster.command(&words(&format!("backup {url} --every 100ms")));
    let child = command.stdout(full()).stderr(full()).spawn().unwrap();
    let mut series = Running { child, lines: mpsc::channel().1 };

    block_until(|| {
        assert_eq!(series.child.try_wait().unwrap(), None);
        cluster.kv(&format!("backup list {url}")).out.lines().count() >= 3
    });
}

#[test]
#[ignore = "slow"]
fn retries_wait_for_a_quorum_without_the_lock() {
    let mut cluster = Cluster::of(TestCluster::start_with(3, None, |config| config.shards = 1));
    let url = cluster.path("store");
    let last = cluster.back_up(&url);
    (1..=3).for_each(|node| cluster.nodes.kill(node).unwrap());
    let mut series = cluster.spawn(&format!("backup {url} --every 1ms --timeout 2s"), None);
    let wait_for = log_of(&mut series);
    wait_for(&["tries again"]);

    cluster.nodes.restart(1).unwrap();
    wait_for(&["waiting for the cluster", "making checkpoints"]);
    cluster.ok(&format!("backup protect {url} {last}"));

    cluster.nodes.restart(2).unwrap();
    series.line();
}

/// Measures how many object store requests one backup of an idle cluster makes. `docs/backups.md` quotes the bound.
#[test]
#[ignore = "slow"]
fn a_backup_of_an_idle_cluster_takes_a_bounded_number_of_requests() {
    const RUNS: usize = 5;
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::of(TestCluster::start_with(1, None, |config| config.shards = 12)));
    cluster.fill(1_000, 100);

    // Wait until the store holds as many backups as `--keep` allows, then count the requests of one full cycle of runs.
    // The last run in the cycle prunes.
    let series = cluster.spawn(&format!("backup {URL} --every 1ms --keep {RUNS}"), None);
    let methods = ["", "PUT", "GET", "HEAD", "DELETE"];
    let [before, after] = [RUNS + 1, RUNS].map(|runs| {
        (0..runs).for_each(|_| drop(series.line()));
        methods.map(|method| s3.requests(method))
    });

    let per_run = |at: usize| (after[at] - before[at]) / RUNS;
    (0..methods.len()).for_each(|at| println!("{} requests per backup: {}", methods[at], per_run(at)));
    assert!(per_run(0) <= 300);
}

#[test]
fn the_scheduled_backup_unit_fails_while_frequent_backups_are_in_use() {
    let unit = std::fs::read_to_string("../packaging/systemd/kv-backup.service").unwrap().replace("\\\n", " ");
    let condition = unit.lines().find_map(|line| line.strip_prefix("ExecCondition=+sh -c ")).unwrap();

    // An empty state is what `systemctl` prints if it fails.
    for (state, is_enabled, code) in [
        ("inactive", false, 0),
        ("failed", false, 0),
        ("active", false, 255),
        ("activating", false, 255),
        ("inactive", true, 255),
        ("", false, 255),
    ] {
        let systemctl = format!("systemctl() {{ case $1 in is-active) echo {state};; *) {is_enabled};; esac; }}");
        let ended = Command::new("sh").arg("-c").arg(format!("{systemctl}; eval {condition}")).output().unwrap();
        assert_eq!(ended.status.code(), Some(code), "{state}, {is_enabled}: {ended:?}");
    }
}
