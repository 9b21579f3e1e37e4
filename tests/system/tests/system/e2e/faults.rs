//! Tests node and network failures and recovery. No acknowledged write may be lost, and clients should only notice
//! increased latency.

use std::assert_matches;
use std::time::Duration;

use kv_client::{Client, ErrorKind, NodeId, Outcome, ShardStatus};

use crate::e2e::support::{
    address, assert_keys, client, client_of, cluster, keys, put_keys, until_some, wait_until_healthy,
};

/// Asserts that every one of `keys` has the given value.
async fn assert_values(client: &Client, keys: impl Iterator<Item = String>, value: &str) {
    for entry in client.get_many(keys).await {
        assert_eq!(entry.unwrap().unwrap().value, value);
    }
}

/// Waits until every shard's leader reports `node` as active if `is_active` is true, or as unresponsive if it is false.
/// Shards that `node` itself leads are ignored.
async fn until_reported(client: &Client, node: NodeId, is_active: bool) {
    let is_reported = |shard: &ShardStatus| {
        let replica = shard.replicas.iter().find(|replica| replica.node == node).unwrap();
        match &replica.followed {
            Some(followed) => shard.leader.is_some() && followed.active == is_active,
            None => shard.leader == Some(node),
        }
    };
    until_some("all leaders report the node's state", || async {
        client.status().await.unwrap().shards.iter().all(is_reported).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn each_node_may_be_killed_and_restarted_during_writes() {
    let mut cluster = cluster(3).await;
    let client = client(&cluster).await;
    for round in 1..=3 {
        for key in keys(20) {
            client.put(&key, format!("before {round}")).await.unwrap();
        }
        cluster.kill(round).unwrap();
        assert_values(&client, keys(20), &format!("before {round}")).await;
        // The quorum now includes the node that missed these writes.
        for earlier in 1..round {
            assert_values(&client, keys(20).map(|key| format!("{key} without {earlier}")), "missed").await;
        }

        for key in keys(20) {
            client.put(&key, format!("without {round}")).await.unwrap();
            client.put(format!("{key} without {round}"), "missed").await.unwrap();
        }
        assert_values(&client, keys(20), &format!("without {round}")).await;

        cluster.restart(round).unwrap();
        wait_until_healthy(&cluster, &client).await;
        assert_values(&client, keys(20), &format!("without {round}")).await;
    }
}

#[tokio::test]
async fn all_nodes_may_be_killed_together() {
    let mut cluster = cluster(3).await;
    let client = client(&cluster).await;
    put_keys(&client, 40).await;
    for node in 1..=3 {
        cluster.kill(node).unwrap();
    }
    for node in 1..=3 {
        cluster.restart(node).unwrap();
    }
    assert_keys(&client, 40).await;
    wait_until_healthy(&cluster, &client).await;
}

#[tokio::test]
async fn the_majority_serves_through_a_partition_and_the_minority_does_not() {
    let cluster = cluster(3).await;
    let client = client(&cluster).await;
    for key in keys(30) {
        client.put(&key, "before").await.unwrap();
    }

    cluster.partition(&[1], &[2, 3]).unwrap();
    // The client can reach all nodes, and has to find the majority side of the partition.
    for key in keys(20) {
        client.put(&key, "during").await.unwrap();
    }
    until_reported(&client, NodeId(1), false).await;

    let mut alone = crate::e2e::raw::unary(&address(&cluster, 1)).await;
    for key in keys(20) {
        let mut request = tonic::Request::new(crate::e2e::raw::get(key.clone()));
        // Without this header, the node may forward the request.
        request.metadata_mut().insert(kv_proto::HERE_ONLY, 1.into());
        request.set_timeout(Duration::from_millis(300));
        let answer = alone.get(request).await;
        assert!(answer.is_err(), "the side without majority answered {answer:?}");
    }

    cluster.heal();
    wait_until_healthy(&cluster, &client).await;
    assert_values(&client, keys(20), "during").await;
    assert_values(&client, keys(30).skip(20), "before").await;

    // The previously isolated node catches up.
    until_reported(&client, NodeId(1), true).await;
    until_some("no replica lags", || async {
        let status = client.status().await.unwrap();
        let lags = |replica: &kv_client::ReplicaStatus| replica.report.as_ref().is_none_or(|report| report.lag > 0);
        (!status.shards.iter().flat_map(|shard| &shard.replicas).any(lags)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn without_a_quorum_calls_end_by_their_deadline_and_report_their_outcome() {
    let mut cluster = cluster(3).await;
    let long_deadline_client = client(&cluster).await;
    long_deadline_client.put("hello", "world").await.unwrap();
    let short_deadline_client = client_of(&cluster, Duration::from_secs(1)).await;
    cluster.kill(2).unwrap();
    cluster.kill(3).unwrap();
    let error = short_deadline_client.get("hello").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unavailable, "{error:?}");
    assert_eq!(error.outcome(), Outcome::NotApplied);
    let error = short_deadline_client.put("hello", "nobody").await.unwrap_err();
    assert_matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Unavailable, "{error:?}");
    let refused = error.outcome() == Outcome::NotApplied;
    cluster.restart(2).unwrap();
    cluster.restart(3).unwrap();
    let value = long_deadline_client.get("hello").await.unwrap().unwrap().value;
    assert!(value == "world" || (!refused && value == "nobody"), "{value:?} after {error}");
}

#[tokio::test]
async fn an_orderly_stop_is_no_failure_for_anybody() {
    let cluster = cluster(3).await;
    let client = client(&cluster).await;
    for key in keys(40) {
        client.put(&key, "before").await.unwrap();
    }

    let leaving = cluster.server(2).unwrap();
    leaving.shutdown();
    for key in keys(20) {
        client.put(&key, "during").await.unwrap();
    }
    let ending = tokio::time::timeout(crate::e2e::support::TIMEOUT, leaving.ended()).await.unwrap();
    assert_eq!(ending, kv_server::Ending::Shutdown);

    for key in keys(30).skip(20) {
        client.put(&key, "after").await.unwrap();
    }
    assert_values(&client, keys(20), "during").await;
    assert_values(&client, keys(30).skip(20), "after").await;
    assert_values(&client, keys(40).skip(30), "before").await;
}
