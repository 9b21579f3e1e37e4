//! Tests `kv-server recover`, which restarts a cluster from the surviving data directories after a majority of its
//! nodes is permanently lost.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use kv_client::Client;
use kv_proto::v1::{self, cluster_client::ClusterClient};
use kv_server::{
    Ending, Trouble,
    testing::{TestCluster, until},
};
use tokio::time::{sleep, timeout};

use crate::support::{copy, data_files, random_value, read_all, start_cluster, until_layout, write_all};

pub(crate) const SERVER: &str = env!("CARGO_BIN_EXE_kv-server");
/// Timeout for each test step, generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);

pub(crate) fn recover(directories: &[&Path], more: &[&str]) -> Output {
    Command::new(SERVER).arg("recover").args(directories).args(more).stdin(Stdio::null()).output().unwrap()
}

/// Asserts that a command exited with `code`, and that its stdout and stderr contain every string in `all`.
#[track_caller]
pub(crate) fn assert_output(ran: &Output, code: i32, all: &[&str]) {
    let output = String::from_utf8_lossy_owned([&ran.stdout[..], &ran.stderr].concat());
    assert_eq!(ran.status.code(), Some(code), "{output}");
    all.iter().for_each(|part| assert!(output.contains(part), "`{part}` is not in: {output}"));
}

/// Stops the cluster's only node, saves a copy of `directory`, and restarts the node. Returns a closure that stops the
/// node again and replaces `directory` with the saved copy.
async fn set_aside(cluster: &mut TestCluster, directory: PathBuf) -> impl FnOnce(&mut TestCluster) + use<> {
    let aside = tempfile::tempdir().unwrap();
    cluster.kill(1).unwrap();
    copy(&directory, aside.path());
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();
    move |cluster| {
        cluster.kill(1).unwrap();
        fs::remove_dir_all(&directory).unwrap();
        copy(aside.path(), &directory);
    }
}

#[tokio::test]
async fn one_disk_of_three_is_enough_and_the_lost_nodes_stay_out() {
    let mut cluster = start_cluster(3, 4, |_| {}).await;
    let client = cluster.client().await.unwrap();
    client.put("with-all", "1").await.unwrap();
    // From here on, every quorum includes node 2.
    cluster.partition(&[3], &[1, 2]).unwrap();
    for key in 0..20 {
        client.put(format!("key-{key}"), "2").await.unwrap();
    }
    drop(client);
    let left = cluster.data(2);
    assert_output(&recover(&[&left], &[]), 3, &["another process uses"]);
    for node in 1..=3 {
        cluster.kill(node).unwrap();
    }

    assert_output(
        &recover(&[&left], &[]),
        0,
        &["1 of 3 replicas is left", "nodes 1 and 3", "--apply --lost-nodes 1,3"],
    );
    assert_output(&recover(&[&left, &left], &[]), 3, &["another process uses"]);
    assert_output(&recover(&[&left], &["--apply"]), 2, &["Nothing was changed", "--apply --lost-nodes 1,3"]);
    assert_output(
        &recover(&[&left], &["--apply", "--lost-nodes", "1"]),
        2,
        &["names node 1, but the recovery found nodes 1 and 3 lost"],
    );
    let address = cluster.addresses(2).unwrap().peer.to_string();
    let applied = recover(&[&left], &["--apply", "--lost-nodes", "1,3"]);
    assert_output(&applied, 0, &["The cluster continues with node 2", &format!("--peers {address}")]);

    cluster.heal();
    cluster.restart(2).unwrap();
    let client = cluster.client().await.unwrap();
    for key in ["with-all".to_owned()].into_iter().chain((0..20).map(|key| format!("key-{key}"))) {
        assert!(client.get(key.as_str()).await.unwrap().is_some(), "{key}");
    }
    client.put("after", "3").await.unwrap();

    // A lost node that returns anyway learns that the recovery excluded it, and exits.
    cluster.restart(1).unwrap();
    let ending = timeout(TIMEOUT, cluster.server(1).unwrap().ended()).await.expect("it ends in time");
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!(failure.trouble, Trouble::DataDirectory, "{failure}");
    cluster.kill(1).unwrap();

    // Replace the lost nodes with new nodes.
    for _ in 0..2 {
        timeout(TIMEOUT, cluster.join()).await.expect("it joins in time").unwrap();
    }
    let mut admin = ClusterClient::connect(format!("http://{}", cluster.addresses(2).unwrap().client)).await.unwrap();
    timeout(TIMEOUT, async {
        loop {
            let map = admin.topology(v1::TopologyRequest::default()).await.unwrap().into_inner().map.unwrap();
            if map.shards.iter().all(|row| row.replicas.len() == 3) && map.plans.is_empty() {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    })
    .await
    .expect("all shards have three replicas in time");
    cluster.kill(2).unwrap();
    assert_eq!(client.get("after").await.unwrap().unwrap().value, "3");
}

#[tokio::test]
async fn a_corrupt_checkpoint_is_reported_and_deleted_and_the_log_replaces_it() {
    let mut cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let value = random_value("key", 20_000);
    cluster.client().await.unwrap().put("key", value.clone()).await.unwrap();
    until(async || !data_files(&cluster, 1).is_empty()).await;
    cluster.kill(1).unwrap();
    let left = cluster.data(1);
    let damaged = data_files(&cluster, 1);
    for path in &damaged {
        let mut bytes = fs::read(path).unwrap();
        bytes[10_000] ^= 1;
        fs::write(path, bytes).unwrap();
    }

    assert_output(
        &recover(&[&left], &[]),
        0,
        &["Shard 1: node 1 has checkpoints that can't be read", "all acknowledged writes"],
    );
    assert!(damaged.iter().all(|path| path.exists()));
    assert_output(&recover(&[&left], &["--apply"]), 0, &["The cluster continues with node 1"]);
    assert!(damaged.iter().all(|path| !path.exists()));
    cluster.restart(1).unwrap();
    assert_eq!(cluster.client().await.unwrap().get("key").await.unwrap().unwrap().value, value);
}

#[tokio::test]
async fn a_log_that_ends_before_its_checkpoint_is_reported_as_a_loss() {
    let mut cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let left = cluster.data(1);
    let put_back = set_aside(&mut cluster, left.join("log")).await;
    cluster.client().await.unwrap().put("key", random_value("key", 20_000)).await.unwrap();
    until(async || !data_files(&cluster, 1).is_empty()).await;
    put_back(&mut cluster);
    assert_output(&recover(&[&left], &[]), 0, &["the log of node 1 ends before its checkpoint", "lost everything"]);
    let refused = recover(&[&left], &["--apply"]);
    assert_output(&refused, 2, &["Nothing was changed", "--empty-shards"]);

    // The meta shard's checkpoint may also be ahead of the log, so take the shard count from the advice.
    let advice = String::from_utf8(refused.stderr).unwrap();
    let count = advice.split_whitespace().skip_while(|word| *word != "--empty-shards").nth(1).unwrap();
    assert_output(&recover(&[&left], &["--apply", "--empty-shards", count]), 0, &["The cluster continues with node 1"]);
    assert!(left.join("set-aside/recovery-1/log/00000000000000000001.log").exists());
    assert!(left.join("set-aside/recovery-1/r2").exists());
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();
    let client = cluster.client().await.unwrap();
    assert_eq!(client.get("key").await.unwrap(), None);
    client.put("key", "new").await.unwrap();
}

#[tokio::test]
async fn a_client_keeps_working_after_a_recovery_undoes_a_split() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
    let keys: Vec<_> = (0..20).map(|number| format!("key-{number}")).collect();
    let put_all = async |value: &'static str| {
        for key in &keys {
            client.put(key, value).await.unwrap();
        }
    };
    put_all("kept").await;
    let left = cluster.data(1);
    let put_back = set_aside(&mut cluster, left.clone()).await;
    let shard = client.admin().layout().await.unwrap().shards.last().unwrap().shard;
    client.admin().split(shard).wait(TIMEOUT).await.unwrap();
    put_all("lost").await;
    put_back(&mut cluster);
    assert_output(&recover(&[&left], &["--apply"]), 0, &["The cluster continues with node 1"]);
    cluster.restart(1).unwrap();
    for key in &keys {
        assert_eq!(client.get(key).await.unwrap().unwrap().value, "kept");
    }
    put_all("new").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_wal_was_rolled_back_stops_permanently_and_no_longer_counts() {
    // Only a leader that received the lost acknowledgements can detect the rollback, so prevent elections during the
    // test.
    let mut cluster = start_cluster(3, 3, |config| config.settings.election_ticks = 60).await;
    let client = cluster.client().await.unwrap();
    let log = cluster.data(3).join("log");
    let image = tempfile::tempdir().unwrap();
    cluster.kill(3).unwrap();
    copy(&log, image.path());
    cluster.restart(3).unwrap();
    write_all(&client, 0..20).await;
    until(async || {
        let status = client.status().await.unwrap();
        status.shards.iter().all(|shard| {
            let last = shard.replicas.iter().filter_map(|replica| Some(replica.report.as_ref()?.applied));
            last.clone().count() == 3 && last.clone().min() == last.max()
        })
    })
    .await;

    // Roll back only the WAL. The node's start counter is unchanged, so its peers accept the handshake.
    cluster.kill(3).unwrap();
    copy(image.path(), &log);
    cluster.restart(3).unwrap();
    let ending = timeout(TIMEOUT, cluster.server(3).unwrap().ended()).await.expect("it ends in time");
    let Ending::Failed(failure) = ending else { panic!("{ending:?}") };
    assert_eq!(failure.trouble, Trouble::DataDirectory, "{failure}");
    assert!(failure.message.contains("is an older copy"), "{failure}");

    cluster.kill(3).unwrap();
    let refused = cluster.restart(3).unwrap_err();
    assert!(refused.message.contains("is a copy that must not be used"), "{refused}");
    until_layout(&client.admin(), |layout| layout.tolerance.node_failures == 0).await;
    read_all(&client, 0..20).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn nodes_without_their_wal_recover_from_checkpoints_on_request() {
    let mut cluster = start_cluster(3, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let value = random_value("key", 20_000);
    cluster.client().await.unwrap().put("key", value.clone()).await.unwrap();
    until(async || !data_files(&cluster, 1).is_empty()).await;
    (1..=3).for_each(|node| cluster.kill(node).unwrap());

    let directories = [1, 2, 3].map(|node| cluster.data(node));
    let all = directories.each_ref().map(PathBuf::as_path);
    let segment = "log/00000000000000000001.log";
    fs::remove_dir_all(all[0].join("log")).unwrap();
    fs::remove_file(all[1].join(segment)).unwrap();
    fs::write(all[2].join(segment), "remains").unwrap();

    assert_output(&recover(&all, &["--apply"]), 4, &["Nothing was changed", "--from-checkpoints"]);
    let report = recover(&all, &["--from-checkpoints"]);
    assert_output(&report, 0, &["its log is missing or corrupt", "lost every write since the last intact checkpoint"]);
    assert!(!all[0].join("log").exists());

    let report = String::from_utf8(report.stdout).unwrap();
    let advice: Vec<_> = report.lines().last().unwrap().split_whitespace().skip(2).collect();
    assert_output(&recover(&[], &advice), 0, &["The cluster continues with nodes 1, 2 and 3"]);
    assert_eq!(fs::read(all[2].join(format!("{segment}.old"))).unwrap(), b"remains");

    (1..=3).for_each(|node| cluster.restart(node).unwrap());
    let client = cluster.client().await.unwrap();
    until_layout(&client.admin(), |layout| layout.tolerance.node_failures == 1).await;
    assert_eq!(client.get("key").await.unwrap().unwrap().value, value);
}

#[tokio::test]
async fn revisions_rise_across_back_to_back_recoveries() {
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let left = cluster.data(1);
    let put_back = set_aside(&mut cluster, left.clone()).await;
    let recover_and_put = async |cluster: &mut TestCluster| {
        assert_output(&recover(&[&left], &["--apply"]), 0, &["The cluster continues with node 1"]);
        cluster.restart(1).unwrap();
        cluster.ready().await.unwrap();
        cluster.client().await.unwrap().put("key", "value").await.unwrap().revision
    };

    let mut revisions = Vec::new();
    for _ in 0..2 {
        cluster.kill(1).unwrap();
        revisions.push(recover_and_put(&mut cluster).await);
    }
    put_back(&mut cluster);
    revisions.push(recover_and_put(&mut cluster).await);
    assert!(revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
}

#[tokio::test]
async fn data_that_is_ahead_of_the_clock_needs_a_minimum_revision() {
    /// A revision that the clock only reaches in the next century.
    const AHEAD: u64 = 3 << 50;
    let mut cluster = start_cluster(1, 1, |_| {}).await;
    let left = cluster.data(1);
    cluster.kill(1).unwrap();

    for minimum in [AHEAD, AHEAD + (1 << 40)] {
        let option = format!("--min-revision={minimum}");
        assert_output(&recover(&[&left], &[&option]), 0, &[&format!("--apply --min-revision {minimum}")]);
        assert_output(&recover(&[&left], &["--apply", &option]), 0, &[]);
        for options in [&[][..], &["--apply"]] {
            assert_output(&recover(&[&left], options), 2, &["--min-revision", "Nothing was changed"]);
        }

        cluster.restart(1).unwrap();
        let revision = cluster.client().await.unwrap().put("lock", "holder").await.unwrap().revision.unwrap();
        assert!(revision.0 > minimum, "{revision:?}");
        cluster.kill(1).unwrap();
    }
}
