//! Contended transactions on real nodes. The client's unit tests cover the rules of its queues.

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{Client, Transaction};
use kv_server::testing::{TestCluster, until};

const HOUR: Duration = Duration::from_hours(1);
const CALLERS: i64 = 60;

/// Takes one item from the stock and writes an order, usually in another shard.
async fn buy(client: &Client, buyer: i64, sold: &AtomicI64) {
    let purchase = client.transaction(async |txn| {
        let left = txn.get("stock").await?.unwrap().number()?;
        txn.put("stock", (left - 1).to_string());
        txn.put(format!("order/{buyer}"), "paid");
        Ok(())
    });
    purchase.deadline(HOUR).await.unwrap();
    sold.fetch_add(1, Ordering::Relaxed);
}

#[tokio::test]
async fn queued_transactions_each_commit_once_although_their_leader_is_killed() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let client = cluster.client().await.unwrap();
    client.put("stock", CALLERS.to_string()).deadline(HOUR).await.unwrap();
    let position = kv_core::ring::position(b"stock").0;
    let leader = until(async || {
        let shards = client.admin().shards().await.ok()?;
        shards.iter().find(|shard| shard.arc.as_ref().is_some_and(|arc| arc.contains(&position)))?.leader
    })
    .await;

    let sold = AtomicI64::new(0);
    let kill = async {
        until(async || sold.load(Ordering::Relaxed) >= 5).await;
        cluster.kill(leader.0).unwrap();
    };
    tokio::join!(join_all((0..CALLERS).map(|buyer| buy(&client, buyer, &sold))), kill);

    assert_eq!(client.get("stock").deadline(HOUR).await.unwrap().unwrap().value, "0");
    assert_eq!(client.scan_prefix("order/").deadline(HOUR).await.unwrap().len(), CALLERS as usize);
}

#[tokio::test]
async fn blind_transactions_that_write_the_same_keys_in_different_orders_all_commit() {
    let cluster = TestCluster::start(3).await.unwrap();
    let client = cluster.client().await.unwrap();
    let write = |caller: i64| {
        let keys = (0..4).map(|offset| format!("key/{}", (caller + offset) % 4));
        let transaction = keys.fold(Transaction::new(), |transaction, key| transaction.put(key, caller.to_string()));
        client.transact(transaction).deadline(HOUR).into_future()
    };
    for result in join_all((0..CALLERS).map(write)).await {
        result.unwrap();
    }

    let entries = client.scan_prefix("key/").deadline(HOUR).await.unwrap();
    assert_eq!(entries.len(), 4);
    assert!(entries.iter().all(|entry| entry.value == entries[0].value), "{entries:?}");
}
