//! Clusters with a host that releases from 0.1.2 on wrote (`tests/system/releases/make-hosts`).

use kv_client::{Client, NodeId};
use kv_server::{Config, Host, testing::TestCluster};
use kv_tests::harness::until;

use super::{
    data::{WAIT, check, unpack, until_newest_level},
    topics_and_blobs::{check_blob, check_queue},
};

const HOST: u64 = 3;

#[tokio::test]
async fn a_cluster_of_0_1_2_with_a_host_opens_whole_with_its_queue_blob_and_setting() {
    let folder = unpack("0.1.2/hosts");
    let mut config_of_host = None;
    let start = TestCluster::start_with(3, Some(folder.path().to_owned()), |config| {
        config.shards = 4;
        config.settings.shards_per_node = 0;
        config_of_host = Some(config.clone());
    });
    let mut cluster = start.await.unwrap();

    // A test cluster starts only the first member of a host.
    cluster.kill(HOST).unwrap();
    let any_port = "127.0.0.1:0".to_owned();
    let config = Config {
        peer_listen: Some(any_port.clone()),
        client_listen: any_port,
        memory_bytes: None,
        ..config_of_host.unwrap()
    };
    let _host = Host::start(config, 2).unwrap();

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

    // From here on each shard needs its replica on the host.
    until_newest_level(&client).await;
    cluster.kill(1).unwrap();
    check(&client, "the cluster with a host").await;
    check_blob(&client).await;
    check_queue(&client, &["waiting-1", "waiting-2"]).await;
}
