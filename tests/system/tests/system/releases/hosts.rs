//! Compatibility tests for clusters that include a multi-node host process, written by release 0.1.2 and later (see
//! `tests/system/releases/make-hosts`).

use std::{fs, path::Path};

use kv_client::{Client, NodeId};
use kv_server::{Config, Host, testing::TestCluster};
use kv_tests::harness::until;

use super::{
    bounds::check_bounds,
    data::{WAIT, check, unpack, until_newest_level},
    pages::{check_pages_and_skip, check_stored_pages},
    tickets::{check_single_keys, check_tickets},
    timers::{Origin, check_stored_keys, check_timers},
    topics_and_blobs::{check_blob, check_queue},
};

const HOST: u64 = 3;

/// Starts a cluster from an old release's data directories in `folder`, and checks the test data that is common to the
/// fixtures of all releases. Returns the cluster, its multi-node server process, and a client for further checks.
async fn open_and_check(folder: &Path) -> (TestCluster, Host, Client) {
    let mut config_of_host = None;
    let start = TestCluster::start_with(3, Some(folder.to_owned()), |config| {
        config.shards = 4;
        config.settings.shards_per_node = 0;
        config_of_host = Some(config.clone());
    });
    let mut cluster = start.await.unwrap();

    // `TestCluster` only starts a host's first member, so replace that node with a full `Host`.
    cluster.kill(HOST).unwrap();
    let any_port = "127.0.0.1:0".to_owned();
    let config = Config {
        peer_listen: Some(any_port.clone()),
        client_listen: any_port,
        memory_bytes: None,
        ..config_of_host.unwrap()
    };
    let host = Host::start(config, 2).unwrap();

    let client = Client::builder().url(&cluster.url()).unwrap().deadline(WAIT).connect().await.unwrap();
    let all_answer = async || {
        client
            .admin()
            .layout()
            .await
            .ok()
            .filter(|layout| layout.nodes.iter().all(|node| node.report.is_ok()))
            .ok_or(())
    };
    let layout = until(WAIT, all_answer).await.expect("all members serve");
    let members = layout.members_of(NodeId(HOST));
    assert_eq!(members.len(), 2);
    assert!(members.iter().all(|member| layout.node(*member).unwrap().replicas > 0));
    assert_eq!(layout.setting("move-bytes-per-second"), Some("8MiB"));

    // Once node 1 is down, every shard needs its replica on the host to form a quorum.
    until_newest_level(&client).await;
    cluster.kill(1).unwrap();
    check(&client, "the cluster with a host").await;
    check_blob(&client).await;
    check_queue(&client, &["waiting-1", "waiting-2"]).await;
    (cluster, host, client)
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_2_with_a_host_opens_with_its_queue_blob_and_setting() {
    let folder = unpack("0.1.2/hosts");
    let (_cluster, _host, _client) = open_and_check(folder.path()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_3_with_a_host_opens_with_its_retries_delays_and_ids() {
    let folder = unpack("0.1.3/hosts");
    let listed = fs::read_to_string(folder.path().join("topic-keys.txt")).unwrap();
    check_stored_keys(&Vec::from_iter(listed.lines().map(str::to_owned)));

    let (_cluster, _host, client) = open_and_check(folder.path()).await;
    check_timers(&client, Origin::Directories).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_4_with_a_host_opens_with_its_pages_tickets_and_runs() {
    let folder = unpack("0.1.4/hosts");
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    let keys = Vec::from_iter(read("topic-keys.txt").lines().map(str::to_owned));
    check_stored_keys(&keys);
    check_stored_pages(&keys);
    let released_run = read("2/runs");
    assert!(released_run.ends_with(" killed\n"), "{released_run}");

    let (_cluster, _host, client) = open_and_check(folder.path()).await;
    check_pages_and_skip(&client).await;
    check_tickets(&client, folder.path()).await;
    check_timers(&client, Origin::Directories).await;

    // A node drops the lines that it can't parse, so the old line only survives if this build can read it.
    let runs = read("2/runs");
    assert_eq!(runs.strip_prefix(&released_run).map(|since| since.lines().count()), Some(1), "{runs}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_5_with_a_host_opens_with_its_tickets_for_single_keys() {
    let folder = unpack("0.1.5/hosts");
    let (_cluster, _host, client) = open_and_check(folder.path()).await;
    check_pages_and_skip(&client).await;
    check_tickets(&client, folder.path()).await;
    check_single_keys(&client, folder.path()).await;
    check_timers(&client, Origin::Directories).await;
}

async fn assert_opens_with_limits_and_a_file_set_aside(release: &str, check_more: impl AsyncFnOnce(&Client)) {
    let folder = unpack(&format!("{release}/hosts"));
    let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    let limits = read("2/limits");
    assert!(limits.starts_with("1 "), "the archive has format 1 of this file: {limits}");

    let (_cluster, _host, client) = open_and_check(folder.path()).await;
    check_pages_and_skip(&client).await;
    check_tickets(&client, folder.path()).await;
    check_single_keys(&client, folder.path()).await;
    check_timers(&client, Origin::Directories).await;
    assert_eq!(read("2/set-aside/map"), "foreign\n");
    check_more(&client).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_6_with_a_host_opens_with_its_limits_and_a_file_set_aside() {
    assert_opens_with_limits_and_a_file_set_aside("0.1.6", async |_| {}).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_0_1_7_with_a_host_opens_with_its_limits_and_a_file_set_aside() {
    assert_opens_with_limits_and_a_file_set_aside("0.1.7", async |_| {}).await;
}

#[tokio::test]
async fn a_cluster_of_0_1_8_with_a_host_opens_with_its_bounded_increments_and_rejections() {
    assert_opens_with_limits_and_a_file_set_aside("0.1.8", check_bounds).await;
}
