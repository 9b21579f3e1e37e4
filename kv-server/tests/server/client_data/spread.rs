//! Tests cross-shard transactions on a real cluster. They use twelve keys without a hash tag, which are spread over all
//! three shards.

use std::assert_matches;

use kv_client::{ErrorKind, Transaction, VALUE_BYTES_MAX};
use kv_proto::v1::{self, kv_client::KvClient, transact_response::Outcome};
use tonic::Code;

use super::*;

fn names() -> Vec<String> {
    (0..12).map(|number| format!("spread/{number:02}")).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn contending_transactions_all_commit_and_readers_see_no_partial_write() {
    let (cluster, client) = cluster().await;
    let putting = |first: usize| {
        let keys = names().into_iter().cycle().skip(first).take(12);
        keys.fold(Transaction::new(), |all, key| all.put(key, first.to_string()))
    };
    client.transact(putting(0)).await.unwrap();
    let rivals: Vec<_> = (1..6).map(|first| tokio::spawn(client.transact(putting(first)).into_future())).collect();

    // A client without a session never sees an abort, because the node retries the transaction automatically.
    let mut unary = KvClient::connect(format!("http://{}", cluster.addresses(2).unwrap().client)).await.unwrap();
    let put = |key: String| v1::Mutation { key: key.into(), value: "bare".into(), ..Default::default() };
    let mut request = tonic::Request::new(v1::TransactRequest {
        mutations: names().into_iter().map(put).collect(),
        ..Default::default()
    });
    request.set_timeout(TIMEOUT);
    let bare = tokio::spawn(async move { unary.transact(request).await });

    for _ in 0..5 {
        let reads = client.transact(names().iter().fold(Transaction::new(), Transaction::get)).await.unwrap().reads;
        let values: Vec<_> = reads.unwrap().into_iter().map(|entry| entry.unwrap().value).collect();
        assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
    }

    for rival in rivals {
        assert_eq!(rival.await.unwrap().unwrap().revisions.len(), 12);
    }
    match bare.await.unwrap() {
        Ok(response) => assert_matches!(response.get_ref().outcome, Some(Outcome::Committed(_)), "{response:?}"),
        // On a busy machine, the leader may change while the commit is in progress.
        Err(status) => {
            assert_matches!(status.code(), Code::Unknown | Code::Unavailable | Code::DeadlineExceeded, "{status:?}")
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn gets_scans_and_watches_show_the_revisions_of_the_commit() {
    let (_cluster, client) = cluster().await;
    let mut watching = client.watch_prefix("spread/").await.unwrap();
    let transaction = names().iter().fold(Transaction::new(), |all, key| all.put_with_ttl(key, "v", 40 * TIMEOUT));
    let written: Vec<_> = names().into_iter().zip(client.transact(transaction).await.unwrap().revisions).collect();
    let seen = |entry: KeyEntry| (text(&entry.key), entry.revision);
    assert_eq!(client.get(&written[11].0).await.unwrap().unwrap().revision, written[11].1);
    let scanned = client.scan_prefix("spread/").await.unwrap();
    assert!(scanned.iter().all(|entry| entry.ttl > Some(TIMEOUT)), "{scanned:?}");
    assert_eq!(scanned.into_iter().map(seen).collect::<Vec<_>>(), written);

    // Resuming from each event's token must yield the next event, even among keys that were committed by the same Raft
    // entry.
    let mut watched = Vec::new();
    for _ in 0..12 {
        watched.push(seen(put(&mut watching).await));
        watching = client.watch_prefix("spread/").after(watching.token()).await.unwrap();
    }
    watched.sort();
    assert_eq!(watched, written);
}

#[tokio::test]
async fn large_values_cross_shards_and_a_lock_fences_keys_of_any_shard() {
    let (_cluster, client) = cluster().await;
    let value = Bytes::from(vec![7; 2 * VALUE_BYTES_MAX / 13]);
    let guard = client.lock("fence").ttl(40 * TIMEOUT).await.unwrap();
    let fenced = names().iter().fold(Transaction::new().fence(&guard), |all, key| all.put(key, value.clone()));
    client.transact(fenced.clone()).await.unwrap();
    let reads = client.transact(names().iter().fold(Transaction::new(), Transaction::get)).await.unwrap().reads;
    assert_eq!(reads.unwrap().iter().flatten().filter(|entry| entry.value == value).count(), 12);
    guard.release().await.unwrap();
    let error = client.transact(fenced).await.unwrap_err();
    assert_eq!((error.kind(), error.key()), (ErrorKind::Conflict, Some(&b"fence"[..])));
}
