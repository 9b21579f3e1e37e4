//! Tests watches, locks and scans while nodes stop, shards split, readers stall, and permissions are revoked.

use std::{collections::BTreeMap, time::Duration};

use kv_client::{Client, ErrorKind, Event, Keys, Transaction, admin::Rights};
use kv_server::testing::TestCluster;

use crate::client_data::{TIMEOUT, cluster, event, keys, put, put_all, text, with_timeout};

/// Checks that a watch and a lock survive a node failure. The test does not know which node serves the watch, so it
/// kills and restarts each node, one after another.
#[tokio::test]
#[ignore = "slow"]
async fn a_watch_and_a_lock_outlive_the_stop_of_each_node() {
    let (mut cluster, client) = cluster().await;
    let guard = client.lock("{held}.lock").ttl(Duration::from_mins(10)).await.unwrap();
    let waiter = tokio::spawn(client.lock("{held}.lock").into_future());
    let mut watching = client.watch_prefix("count/").await.unwrap();
    let mut seen = BTreeMap::<String, i64>::new();

    let mut read = async |events| {
        for _ in 0..events {
            let entry = put(&mut watching).await;
            let count = seen.entry(text(&entry.key)).or_default();
            *count += 1;
            assert_eq!(text(&entry.value), count.to_string(), "each change comes once and in order");
        }
    };
    let write = async || {
        for number in 0..12 {
            client.increment(format!("count/{}", number % 6), 1).await.unwrap();
        }
    };

    for node in 1..=3 {
        write().await;
        read(5).await;
        cluster.kill(node).unwrap();
        write().await;
        read(19).await;
        client.transact(Transaction::new().fence(&guard).put("{held}.data", "v")).await.unwrap();
        cluster.restart(node).unwrap();
        cluster.ready().await.unwrap();
    }

    assert!(!guard.is_lost());
    assert!(!waiter.is_finished());
    guard.release().await.unwrap();
    with_timeout(waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_holder_without_a_quorum_detects_the_loss_and_the_lock_passes_to_the_next() {
    let (mut cluster, client) = cluster().await;
    let guard = client.lock("{cut}.lock").ttl(Duration::from_secs(2)).await.unwrap();
    (1..=2).for_each(|node| cluster.kill(node).unwrap());
    with_timeout(guard.lost()).await;
    (1..=2).for_each(|node| cluster.restart(node).unwrap());
    let next = with_timeout(client.lock("{cut}.lock")).await.unwrap();
    assert!(guard.is_lost());
    assert!(next.token() > guard.token());
    let late = client.transact(Transaction::new().fence(&guard).put("{cut}.data", "v")).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Conflict);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_scan_and_a_watch_continue_during_writes_and_a_split() {
    let (_cluster, client) = cluster().await;
    // Each shard holds more than one page of entries, so its part of the scan is still open during the split.
    let stable: Vec<_> = (0..600).map(|number| format!("key/{number:03}")).collect();
    put_all(&client, &stable, vec![1; 5_000]).await;
    let mut scans = [client.scan_prefix("key/").stream(), client.scan_prefix("key/").reverse().stream()];
    let mut found = [vec![scans[0].next().await.unwrap().unwrap()], vec![scans[1].next().await.unwrap().unwrap()]];
    let mut watching = client.watch_prefix("key/").await.unwrap();

    let writer = client.clone();
    let writer = tokio::spawn(async move {
        for number in 0..u64::MAX {
            writer.put(format!("key/{:03}+", number * 7 % 600), number.to_string()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });

    let shards = async || client.admin().layout().await.unwrap().shards;
    let before = shards().await;
    client.admin().split(before.last().unwrap().shard).wait(TIMEOUT).await.unwrap();
    assert_eq!(shards().await.len(), before.len() + 1);

    for (scan, found) in scans.iter_mut().zip(&mut found) {
        while let Some(entry) = scan.next().await {
            found.push(entry.unwrap());
        }
    }
    found[1].reverse();
    for mut found in found.map(|found| keys(&found)) {
        assert!(found.is_sorted_by(|one, next| one < next));
        found.retain(|key| !key.ends_with('+'));
        assert_eq!(found, stable);
    }

    writer.abort();
    // The watch must deliver every put up to the latest one that a scan finds, without duplicates.
    let written = client.scan_prefix("key/").await.unwrap().into_iter().filter(|entry| entry.key.ends_with(b"+"));
    let last: usize = written.map(|entry| text(&entry.value).parse().unwrap()).max().unwrap();
    let mut seen = BTreeMap::new();
    while seen.range(..=last).count() <= last {
        let number: usize = text(&put(&mut watching).await.value).parse().unwrap();
        assert!(seen.insert(number, ()).is_none(), "{number} came twice");
    }
}

/// Checks that watches whose events are never read do not stall other watches.
///
/// The test opens more watches than a single connection has HTTP/2 streams. It also leaves enough data unread to fill
/// the flow-control window of the connections that carry the client's batched requests.
#[tokio::test]
#[ignore = "slow"]
async fn watches_that_are_not_read_stall_no_other() {
    let (_cluster, client) = cluster().await;
    let mut unread = Vec::new();
    for _ in 0..8 {
        unread.push(client.watch_prefix("{flood}").await.unwrap());
    }
    let mut read = Vec::new();
    for start in [(); 260].map(|()| tokio::spawn(client.watch(Keys::key("{flood}end")).into_future())) {
        read.push(start.await.unwrap().unwrap());
    }
    for number in 0..8 {
        client.put(format!("{{flood}}{number}"), vec![0; 200_000]).await.unwrap();
    }
    client.put("{flood}end", "v").await.unwrap();
    for watching in &mut read {
        assert_eq!(put(watching).await.key, "{flood}end");
    }
    for watching in &mut unread {
        for number in 0..8 {
            assert_eq!(put(watching).await.key, format!("{{flood}}{number}"));
        }
    }
}

#[tokio::test]
async fn a_watch_whose_history_is_gone_lists_the_keys_that_are_left() {
    let start = TestCluster::start_with(1, None, |config| {
        config.shards = 2;
        config.settings.raise_ticks = 20;
        config.settings.watch_history_bytes = 100_000;
    });
    let cluster = start.await.unwrap();
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT).connect().await.unwrap();

    let all: Vec<_> = (0..20).map(|number| format!("key/{number:02}")).collect();
    let token = client.watch_prefix("key/").await.unwrap().token();
    put_all(&client, &all, vec![0; 50_000]).await;
    client.delete(&all[0]).await.unwrap();

    // A node trims its watch history only on ticks. Until then, the watch still receives the changes.
    let lost = async {
        loop {
            let mut watching = client.watch_prefix("key/").after(token.clone()).await.unwrap();
            if event(&mut watching).await == Event::HistoryLost {
                break watching;
            }
        }
    };
    let mut watching = with_timeout(lost).await;

    let mut listed = Vec::new();
    loop {
        watching = client.watch_prefix("key/").after(watching.token()).await.unwrap();
        match event(&mut watching).await {
            Event::Exists(entry) => listed.push(text(&entry.key)),
            Event::Synced => break,
            other => panic!("{other:?}"),
        }
    }
    listed.sort();
    assert_eq!(listed, all[1..]);
}

#[tokio::test]
async fn over_tls_a_watch_ends_when_its_user_loses_permission() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let connect = || Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT);
    let admin = connect().connect().await.unwrap().admin();
    let user = admin.add_user("app", Rights::default().write("app/")).await.unwrap();
    let client = connect().token(user.token.reveal()).connect().await.unwrap();
    assert_eq!(client.watch(..).await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(client.scan(..).await.unwrap_err().kind(), ErrorKind::Denied);
    assert_eq!(with_timeout(client.lock("other")).await.unwrap_err().kind(), ErrorKind::Denied);
    let mut watching = client.watch_prefix("app/").await.unwrap();
    client.put("app/a", "v").await.unwrap();
    assert_eq!(put(&mut watching).await.key, "app/a");
    admin.set_rights("app", Rights::default().write("other/")).await.unwrap();
    let error = loop {
        if let Err(error) = with_timeout(watching.next()).await.unwrap() {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(watching.next().await.is_none());
}
