//! `kv backup --every`.

use std::io::{BufRead, BufReader};

use kv_server::testing::TestCluster;
use nix::sys::signal::Signal;

use super::{
    Cluster,
    interrupted::{ends, hanging},
    json,
    s3::{S3, Trouble, URL},
    until,
};

#[test]
fn a_failed_run_is_reported_and_repeated_and_a_signal_ends_the_series() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.ok("put price high");
    s3.trouble("PUT backups/", 1, Trouble::AnswersAtFirst(1, "403 Forbidden", "AccessDenied"));

    let series = cluster.spawn(&format!("backup {URL} --every 1ms --keep 2 -o json"), None);
    let removed: Vec<_> = (0..4).map(|_| json(&series.line())["removed"].as_u64().unwrap()).collect();
    assert_eq!(removed, [0, 0, 0, 2], "the run after the failure prunes, and then every second");

    series.signal(Signal::SIGTERM);
    ends(series, 0, "this command tries again");
    assert_eq!(cluster.ok(&format!("backup get {URL} price")), "high");
}

#[test]
fn the_store_is_free_between_runs_and_after_a_signal_within_one() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    let interrupted = hanging(&s3, &cluster, "backup --every 1h", "PUT files/", 0);
    interrupted.signal(Signal::SIGTERM);
    ends(interrupted, 0, "");
    s3.heal();

    let resting = cluster.spawn(&format!("backup {URL} --every 1h"), None);
    resting.line();
    cluster.back_up(URL);
    resting.signal(Signal::SIGINT);
    ends(resting, 0, "");
}

#[test]
fn runs_between_prunes_list_no_files_and_still_replace_one_that_was_cut_short() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 1000);
    let series = hanging(&s3, &cluster, "backup --every 1ms -o json", "PUT backups/", 2);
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
fn a_series_outlives_an_outage_of_the_cluster() {
    let mut cluster = Cluster::start();
    let url = cluster.path("store");
    let series = cluster.spawn(&format!("backup {url} --every 200ms --timeout 1s"), None);
    series.line();

    cluster.nodes.kill(1).unwrap();
    cluster.nodes.restart(1).unwrap();
    cluster.ok("put price later");
    until(|| cluster.kv(&format!("backup get {url} price")).out == "later");
}

#[test]
fn wrong_usage_and_a_denial_end_the_series() {
    let mut cluster = Cluster::of(TestCluster::start_secure_with(1, None, |config| config.shards = 1));
    let backup = format!("backup {} --every", cluster.path("store"));
    for (rest, cause) in [("0", "above 0"), ("1s --protect", "--protect"), ("1s --encrypt-to nobody", "public key")] {
        ends(cluster.spawn(&format!("{backup} {rest}"), None), 2, cause);
    }

    cluster.variables = vec![("KV_TOKEN", cluster.ok("user add app --all-keys").trim().to_owned())];
    ends(cluster.spawn(&format!("{backup} 1s"), None), 7, "No backup was made");
}

#[test]
fn a_series_outlives_a_certificate_that_is_missing_for_a_moment() {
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
