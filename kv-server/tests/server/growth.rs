//! Tests the splits and replica moves that a cluster performs automatically, and how clients learn about them.

use std::time::Duration;

use kv_client::{
    Client,
    admin::{Layout, Reason},
};
use kv_core::level::Level;
use kv_proto::v1::{self, cluster_client::ClusterClient, kv_client::KvClient};
use kv_server::{Config, testing::TestCluster};

use crate::support::{random_value, start_cluster, until_layout};

const KEYS: u8 = 100;

/// Returns a 10 kB test value for `key`. The value is incompressible, because the rate limit for replica moves counts
/// file bytes.
fn value(key: u8) -> Vec<u8> {
    random_value([key], 10_000)
}

/// Starts a three-node cluster with two shards, and writes 1 MB of data to it.
async fn cluster(mut change: impl FnMut(&mut Config)) -> (TestCluster, Client) {
    let cluster = start_cluster(3, 2, |config| {
        config.settings.raise_ticks = 20;
        config.settings.checkpoint_ticks = 20;
        config.settings.silence_ticks = 40;
        change(config);
    })
    .await;
    let client = cluster.client().await.unwrap();
    for key in 0..KEYS {
        client.put(format!("key-{key}"), value(key)).await.unwrap();
    }
    (cluster, client)
}

async fn read_all(client: &Client) {
    for key in 0..KEYS {
        assert_eq!(client.get(format!("key-{key}")).await.unwrap().unwrap().value, value(key));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn an_upgraded_cluster_splits_its_large_shards_once_a_person_accepts() {
    let (mut cluster, client) = cluster(|config| {
        config.settings.level = Level::FIRST;
        config.settings.split_bytes = 380_000;
    })
    .await;
    for node in 1..=3 {
        cluster.kill(node).unwrap();
        cluster.configure(node, |config| config.settings.level = Level::NEWEST).unwrap();
    }
    (1..=3).for_each(|node| cluster.restart(node).unwrap());
    let held = until_layout(&client.admin(), |layout| {
        layout.outlook.as_ref().is_some_and(|outlook| outlook.oversized.len() == 2)
    })
    .await;
    assert!(held.awaits_acceptance);
    assert_eq!(held.plan().unwrap()[2], "shards 1 and 2: larger than the 371.1 KiB at which shards are split");
    client.admin().accept_plan().await.unwrap();
    let is_small =
        |layout: &Layout| layout.shards.iter().all(|shard| shard.data_bytes.is_some_and(|bytes| bytes < 380_000));
    assert_eq!(until_layout(&client.admin(), is_small).await.shards.len(), 1 + 4);
    read_all(&client).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_node_gets_files_at_the_rate_and_the_cluster_splits_for_it() {
    let (mut cluster, client) = cluster(|config| {
        config.settings.shards_per_node = 1;
        config.settings.move_bytes_per_second = 65_536;
    })
    .await;
    let is_halfway = |layout: &Layout| {
        let mut reasons = layout.shards.iter().filter_map(|shard| shard.reason.as_ref());
        reasons.any(|reason| matches!(reason, Reason::SendingFiles { sent_bytes, bytes, .. } if (1..*bytes).contains(sent_bytes)))
    };
    let admin = client.admin();
    let (joined, _) = tokio::join!(cluster.join(), until_layout(&admin, is_halfway));
    assert_eq!(joined.unwrap(), 4);
    until_layout(&client.admin(), |layout| layout.shards.len() == 1 + 4).await;
    read_all(&client).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn only_a_caller_that_asks_for_changes_gets_them() {
    let (cluster, client) = cluster(|_| {}).await;
    let before = until_layout(&client.admin(), |layout| layout.level == Level::NEWEST.0).await.map_version.0;
    assert!(client.admin().split(kv_client::ShardId(2)).wait(Duration::from_mins(2)).await.unwrap().is_done());
    let leader = until_layout(&client.admin(), |layout| layout.outlook.is_some()).await.shards[0].leader.unwrap();
    let mut node =
        ClusterClient::connect(format!("http://{}", cluster.addresses(leader.0).unwrap().client)).await.unwrap();
    for (changes_since, expected) in [(0, vec![0, 1, 2, 3]), (before, vec![2, 3])] {
        let map = node.topology(v1::TopologyRequest { changes_since }).await.unwrap().into_inner().map.unwrap();
        assert_eq!(map.shards.iter().map(|row| row.shard).collect::<Vec<_>>(), expected);
        assert_eq!(map.base.is_some(), changes_since > 0);
    }
    read_all(&client).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn sessions_of_single_calls_stay_apart_and_valid_over_a_split() {
    let (cluster, client) = cluster(|config| config.shards = 1).await;
    let mut keys = (0..).map(|number| format!("single-{number}"));
    let key = keys.find(|key| kv_core::ring::position(key.as_bytes()).0 > 1 << 63).unwrap();
    let node = KvClient::connect(format!("http://{}", cluster.addresses(1).unwrap().client)).await.unwrap();
    let open = async || {
        let request = v1::OpenSessionRequest { key: key.clone().into() };
        node.clone().open_session(request).await.unwrap().into_inner().session
    };
    let put = async |session| {
        let session = Some(v1::SessionStamp { session, sequence: 1, floor: 1 });
        let request = v1::PutRequest { key: key.clone().into(), session, ..Default::default() };
        node.clone().put(request).await.unwrap().into_inner().revision.unwrap()
    };
    let inherited = open().await;
    let first = put(inherited).await;
    assert!(client.admin().split(kv_client::ShardId(1)).wait(Duration::from_mins(2)).await.unwrap().is_done());
    assert_eq!(put(inherited).await, first, "a repeated write gets its outcome");
    for later in 1..=3 {
        assert_eq!(put(open().await).await, first + later, "the write of a new session runs");
    }
}
