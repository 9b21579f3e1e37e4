//! Tests the `Scan` RPC.

use std::assert_matches;

use bytes::Bytes;
use kv_proto::v1::{self, kv_client::KvClient};
use kv_server::testing::until;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};

use crate::{
    data::support::{cluster, fill, node, prefix},
    support::metric,
};

async fn scan(kv: &mut KvClient<Channel>, request: v1::ScanRequest) -> Result<Vec<v1::KeyEntry>, Status> {
    let mut pages = kv.scan(request).await?.into_inner();
    let mut entries = Vec::new();
    while let Some(page) = pages.message().await? {
        assert!((1..=1_000).contains(&page.entries.len()));
        entries.extend(page.entries);
    }
    Ok(entries)
}

fn keys(entries: Result<Vec<v1::KeyEntry>, Status>) -> Vec<Bytes> {
    entries.unwrap().into_iter().map(|entry| entry.key).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn every_node_scans_all_shards_in_order_including_remote_ones() {
    let (cluster, client) = cluster(5, 6, |config| config.settings.checkpoint_ticks = 10).await;
    let mut all = fill(&client, "k/", 1_300, 600).await;
    fill(&client, "l/", 3, 1).await;

    // Wait until some keys are in the key index, so that later changes in the memtable shadow them.
    until(async || {
        client.admin().layout().await.unwrap().shards[1..].iter().all(|shard| shard.data_bytes > Some(60_000))
    })
    .await;
    client.delete(all.remove(7)).await.unwrap();

    let whole = v1::ScanRequest { range: prefix("k/"), ..Default::default() };
    for id in cluster.nodes() {
        let kv = &mut node(&cluster, id).await;
        let entries = scan(kv, whole.clone()).await;
        assert!(entries.iter().flatten().all(|entry| entry.value == vec![7; 600] && entry.ttl_ms.is_none()));
        assert_eq!(keys(entries), all);

        let back = v1::ScanRequest {
            reverse: true,
            keys_only: true,
            after: all[1_200].clone(),
            limit: Some(1_100),
            ..whole.clone()
        };
        let entries = scan(kv, back).await;
        assert!(entries.iter().flatten().all(|entry| entry.value.is_empty()));
        assert!(keys(entries).iter().eq(all[100..1_200].iter().rev()));
    }

    let kv = &mut node(&cluster, 1).await;
    let range = Some(v1::KeyRange { prefix: "k".into(), from: all[5].clone(), to: all[9].clone() });
    assert_eq!(keys(scan(kv, v1::ScanRequest { range, ..whole.clone() }).await), all[5..9]);
    assert_eq!(scan(kv, v1::ScanRequest { limit: Some(0), ..whole.clone() }).await.unwrap(), []);
    assert_eq!(scan(kv, v1::ScanRequest { consistency: 9, ..whole }).await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn a_shard_that_does_not_answer_fails_the_scan() {
    let (mut cluster, client) = cluster(2, 2, |_| {}).await;
    let all = fill(&client, "k/", 20, 1).await;
    let kv = &mut node(&cluster, 1).await;
    let stale = v1::ScanRequest { consistency: v1::Consistency::Stale.into(), ..Default::default() };
    until(async || keys(scan(kv, stale.clone()).await) == all).await;
    cluster.kill(2).unwrap();
    let failure = scan(kv, v1::ScanRequest::default()).await.unwrap_err();
    assert_matches!(failure.code(), Code::Unavailable | Code::DeadlineExceeded, "{failure}");
    assert_eq!(keys(scan(kv, stale).await), all);
}

#[tokio::test]
async fn a_scan_that_is_not_read_holds_a_few_pages_until_it_is_dropped() {
    let (cluster, client) = cluster(1, 2, |_| {}).await;
    let all = fill(&client, "k/", 200, 100_000).await;
    let endpoint = Endpoint::try_from(format!("http://{}", cluster.addresses(1).unwrap().client)).unwrap();
    let mut slow = KvClient::new(endpoint.initial_stream_window_size(65_535).connect().await.unwrap());
    let stalled = slow.scan(v1::ScanRequest::default()).await.unwrap();
    until(async || metric(&cluster, 1, "kv_unread_bytes").await > 500_000.0).await;
    assert_eq!(keys(scan(&mut node(&cluster, 1).await, v1::ScanRequest::default()).await), all);
    assert!(metric(&cluster, 1, "kv_unread_bytes").await < 6_000_000.0);
    drop(stalled);
    until(async || metric(&cluster, 1, "kv_unread_bytes").await == 0.0).await;
}

#[tokio::test]
async fn many_scans_of_large_values_fit_the_smallest_memory_budget() {
    let (cluster, client) = cluster(1, 24, |config| config.unread_bytes_max = 8 << 20).await;
    let all = fill(&client, "k/", 24, 1_000_000).await;
    let by_node = async |reverse| {
        let request = v1::ScanRequest { reverse, limit: Some(3), ..Default::default() };
        let found = keys(scan(&mut node(&cluster, 1).await, request).await);
        assert!(if reverse { found.iter().eq(all.iter().rev().take(3)) } else { found == all[..3] });
    };
    futures_util::future::join_all([false, true, false, true].map(by_node)).await;
    assert!(client.scan(..).await.unwrap().iter().map(|entry| &entry.key).eq(&all));
}
