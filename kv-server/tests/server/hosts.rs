//! Tests hosts: server processes that run several cluster members.

use std::assert_matches;
use std::{fs, time::Duration};

use kv_client::{
    Client, NodeId,
    admin::{Layout, Standing},
};
use kv_server::{
    Config, Ending, Host, Server, Trouble,
    recovery::LeftCluster,
    testing::{TestCluster, until},
};

use crate::support::{http_get_at, read_all, until_layout, write_all};

const TIMEOUT: Duration = Duration::from_mins(4);
const HOST: NodeId = NodeId(3);

/// Starts a three-node cluster with TLS, users and some keys, and kills node 3. Returns the cluster, a client, and a
/// configuration for restarting node 3 as a server process that runs several nodes.
async fn cluster() -> (TestCluster, Client, Config) {
    let mut last = None;
    let start = TestCluster::start_secure_with(3, None, |config| {
        config.shards = 6;
        config.settings.shards_per_node = 0;
        last = Some(config.clone());
    });
    let mut cluster = start.await.unwrap();
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();
    write_all(&client, 0..30).await;
    cluster.kill(HOST.0).unwrap();
    (cluster, client, on_any_ports(last.unwrap()))
}

fn on_any_ports(config: Config) -> Config {
    let any = "127.0.0.1:0".to_owned();
    Config { peer_listen: Some(any.clone()), client_listen: any, memory_bytes: None, ..config }
}

/// Waits until the server process `host` runs exactly `members` nodes, each of them active and holding its share of the
/// six shards. Returns the cluster's layout.
async fn until_filled(client: &Client, host: NodeId, members: usize) -> Layout {
    until_layout(&client.admin(), |layout| {
        let own = layout.nodes.iter().filter(|node| node.host == host);
        let is_filled = own
            .clone()
            .all(|node| node.report.is_ok() && node.standing == Standing::Active && node.replicas >= 6 / members);
        is_filled && own.count() == members
    })
    .await
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_becomes_a_host_loses_a_member_and_is_removed_entirely() {
    let (mut cluster, client, config) = cluster().await;
    let admin = client.admin();
    let host = Host::start(config.clone(), 3).unwrap();
    let layout = until_filled(&client, HOST, 3).await;
    assert_eq!(Vec::from_iter(layout.hosts().iter().map(|host| host.replicas)), [7; 3]);
    // Retry, because a snapshot may be lost when one of its replicas is still moving to another member.
    let entries = until(async || client.snapshot(..).await?.scan(..).await).await;
    assert_eq!(entries.len(), 30);
    let further = layout.members_of(HOST)[1];
    let refusal = admin.set_replicas(layout.shards[1].shard, [NodeId(1), HOST, further]).await.unwrap_err();
    assert!(refusal.message().contains("one on each host"), "{refusal}");

    cluster.kill(1).unwrap();
    until(async || client.detailed_status().await.unwrap().shards_that_need(further).len() == 7).await;
    cluster.restart(1).unwrap();

    tokio::select! {
        ending = host.ended() => panic!("the host has ended with its member: {ending:?}"),
        () = async {
            assert!(admin.remove([further]).wait(TIMEOUT).await.unwrap().is_done());
            until(async || host.members().count() == 2).await;
            read_all(&client, 0..30).await;
        } => {}
    }
    drop(host);
    // The member that holds replicas starts although only one member is requested. The removed member doesn't start.
    let host = Host::start(config, 1).unwrap();
    until(async || host.members().map(Server::unready).eq([None, None])).await;

    cluster.join().await.unwrap();
    assert!(admin.remove([HOST]).wait(TIMEOUT).await.unwrap().is_done());
    assert_matches!(host.ended().await, Ending::Failed(failure) if failure.message.contains("removed"));
    assert_eq!(admin.nodes().await.unwrap().len(), 3);
    read_all(&client, 0..30).await;
}

#[tokio::test]
async fn members_share_the_http_port_and_the_directory_and_end_together() {
    let directory = tempfile::tempdir().unwrap();
    let alone = Config::new(NodeId(1), [(NodeId(1), "127.0.0.1:1".to_owned())].into(), directory.path());
    let config =
        Config { shards: 6, replication: 1, http_listen: Some("127.0.0.1:0".to_owned()), ..on_any_ports(alone) };
    let connect = async |host: &Host| {
        let endpoints = [host.first().addresses().client.to_string()];
        Client::builder().endpoints(endpoints).deadline(TIMEOUT).connect().await.unwrap()
    };
    let host = Host::start(config.clone(), 2).unwrap();
    host.first().init().await.unwrap();
    let client = connect(&host).await;
    let http = host.first().addresses();
    write_all(&client, 0..30).await;
    until_filled(&client, NodeId(1), 2).await;
    until(async || {
        let text = http_get_at(http, "/metrics").await;
        ["# TYPE kv_ready ", "kv_ready{member=\"1\"} 1", "kv_ready{member=\"2\"} 1"]
            .iter()
            .all(|line| text.matches(line).count() == 1)
    })
    .await;
    let further = host.members().last().unwrap();
    further.announce_shutdown();
    assert!(http_get_at(http, "/ready").await.contains("member 2: the node is shutting down"));
    further.kill();
    assert_eq!(host.ended().await, Ending::Kill);

    let left = LeftCluster::read(&[directory.path().to_owned()], |_| {}).unwrap();
    assert_eq!((left.nodes().count(), left.recovery().lost.len()), (2, 0));
    left.carry_out().unwrap();
    let host = Host::start(config.clone(), 2).unwrap();
    read_all(&connect(&host).await, 0..30).await;
    drop(host);

    // A member can't be started outside its host, because the cluster would no longer know which nodes fail together
    // with it.
    let other = tempfile::tempdir().unwrap();
    let moved = other.path().join("member-2");
    fs::rename(directory.path().join("member-2"), &moved).unwrap();
    let by_itself = on_any_ports(Config::joining(vec!["127.0.0.1:1".to_owned()], "127.0.0.1:2", moved));
    for config in [by_itself, Config { data: other.path().to_owned(), ..config }] {
        let failure = Host::start(config, 1).unwrap_err();
        assert_eq!(failure.trouble, Trouble::DataDirectory, "{failure}");
        assert!(failure.message.contains("on host 1"), "{failure}");
    }
}
