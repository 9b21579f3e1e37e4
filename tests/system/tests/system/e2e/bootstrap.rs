//! Tests cluster bootstrap.

use kv_client::Client;
use kv_server::{Config, Server, testing::TestCluster};

use crate::e2e::{
    raw,
    support::{TIMEOUT, address, assert_keys, client, cluster, put_keys, until_some},
};

#[tokio::test]
async fn three_nodes_bootstrap_one_cluster_with_a_leader_for_every_shard() {
    let cluster = cluster(3).await;
    let client = client(&cluster).await;
    let status = until_some("the cluster is whole", || async {
        let status = client.status().await.unwrap();
        status.is_whole().then_some(status)
    })
    .await;
    assert_eq!(status.nodes.len(), 3);
    // There are twelve data shards by default, plus the meta shard.
    assert_eq!(status.shards.len(), 13);
    assert!(status.shards.iter().all(|shard| shard.replicas.len() == 3));
    let mut clusters = Vec::new();
    for node in 1..=3 {
        let topology = raw::topology(&address(&cluster, node)).await;
        assert_eq!(topology.node, node);
        clusters.push(topology.cluster);
    }
    clusters.dedup();
    assert_eq!(clusters.len(), 1);
}

#[tokio::test]
async fn one_node_is_a_cluster() {
    let cluster = cluster(1).await;
    let client = client(&cluster).await;
    put_keys(&client, 5).await;
    assert_keys(&client, 5).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_of_five_spreads_its_leaders() {
    let cluster = TestCluster::start_with(5, None, |config| config.shards = 5).await.unwrap();
    let client = client(&cluster).await;
    put_keys(&client, 50).await;
    let status = client.status().await.unwrap();
    let mut owners: Vec<_> = status.shards.iter().filter_map(|shard| shard.owner).collect();
    owners.sort();
    owners.dedup();
    assert!(owners.len() > 1, "{owners:?}");
}

#[tokio::test]
async fn a_member_that_waits_for_the_others_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let free: Vec<_> = (0..2).map(|_| std::net::TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let members =
        free.iter().zip(1..).map(|(port, id)| (kv_core::types::NodeId(id), port.local_addr().unwrap().to_string()));
    let mut config = Config::new(kv_core::types::NodeId(1), members.collect(), directory.path());
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    let server = Server::start(config).unwrap();
    until_some("it says whom it waits for", || async {
        server.unready().filter(|reason| reason.contains("waiting for") && reason.contains('2'))
    })
    .await;
    // Requests that the node can't serve yet are rejected with the same reason.
    let status = raw::unary(&server.addresses().client.to_string()).await.get(raw::get("a")).await.unwrap_err();
    assert!(status.message().contains("waiting for"), "{status:?}");
    let client = Client::builder().endpoints([server.addresses().client.to_string()]);
    let refused = client.deadline(std::time::Duration::from_secs(1)).connect();
    assert!(tokio::time::timeout(TIMEOUT, refused).await.unwrap().is_err());
}
