//! Tests writes that keep or remove a key's TTL, against both the in-memory store and a real cluster.

use std::time::Duration;

use kv_client::{Client, ErrorKind, Event, Keys, Transaction, testing::MemoryKv};

use super::{cluster, event};

const HOUR: Duration = Duration::from_hours(1);

/// Returns a key's value, and its remaining TTL in hours, rounded up.
async fn value_and_ttl_hours(client: &Client, key: &str) -> (String, Option<u64>) {
    let entry = client.ttl(key).await.unwrap().unwrap();
    (super::text(&entry.value), entry.ttl.map(|left| left.as_secs().div_ceil(3_600)))
}

async fn single_writes(client: &Client) {
    let revision = client.put("one", "a").ttl(2 * HOUR).await.unwrap().revision.unwrap();
    let revision = client.put("one", "b").keep_ttl().if_revision(revision).await.unwrap().revision.unwrap();
    assert_eq!(value_and_ttl_hours(client, "one").await, ("b".into(), Some(2)));
    assert_eq!(client.remove_ttl("one").if_revision(revision.next()).await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(client.remove_ttl("one").await.unwrap().revision, Some(revision));
    assert_eq!(value_and_ttl_hours(client, "one").await, ("b".into(), None));
    assert_eq!(client.remove_ttl("new").await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(client.put("new", "a").keep_ttl().await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(client.get("new").await.unwrap(), None);
}

async fn updates(client: &Client) {
    client.update("updated", |_| "a").keep_ttl().ttl(2 * HOUR).await.unwrap();
    client.update("updated", |_| "b").keep_ttl().ttl(5 * HOUR).await.unwrap();
    assert_eq!(value_and_ttl_hours(client, "updated").await, ("b".into(), Some(2)));
    client.update("updated", |_| "c").ttl(3 * HOUR).await.unwrap();
    client.update("updated", |_| "d").keep_ttl().await.unwrap();
    assert_eq!(value_and_ttl_hours(client, "updated").await, ("d".into(), Some(3)));
    client.update("updated", |_| "e").await.unwrap();
    assert_eq!(value_and_ttl_hours(client, "updated").await, ("e".into(), None));
}

async fn transactions(client: &Client) {
    for tag in ["{one}", "many"] {
        let keys: Vec<_> = (1..=9).map(|hours| (format!("{tag}/{hours}"), hours)).collect();
        for (key, hours) in &keys {
            client.put(key, "old").ttl(*hours * HOUR).await.unwrap();
        }
        let all = keys.iter().fold(Transaction::new(), |all, (key, _)| all.put_keeping_ttl(key, "new"));
        client.transact(all).await.unwrap();
        for (key, hours) in &keys {
            assert_eq!(value_and_ttl_hours(client, key).await, ("new".into(), Some(u64::from(*hours))));
        }
    }
    let interactive = client.transaction(async |txn| {
        txn.put_with_ttl("many/2", "first", 7 * HOUR);
        txn.put("many/3", "first");
        ["many/1", "many/2", "many/3"].iter().for_each(|key| txn.put_keeping_ttl(key, "last"));
        Ok(())
    });
    interactive.await.unwrap();
    for (key, hours) in [("many/1", Some(1)), ("many/2", Some(7)), ("many/3", None)] {
        assert_eq!(value_and_ttl_hours(client, key).await, ("last".into(), hours));
    }

    let deleted = client.transaction(async |txn| {
        txn.delete("many/4");
        txn.put_keeping_ttl("many/4", "last");
        Ok(())
    });
    assert_eq!(deleted.await.unwrap_err().kind(), ErrorKind::Conflict);
    assert_eq!(value_and_ttl_hours(client, "many/4").await, ("new".into(), Some(4)));
}

async fn a_kept_ttl_expires(client: &Client) {
    let mut watching = client.watch(Keys::key("short")).await.unwrap();
    let revision = client.put("short", "a").ttl(Duration::from_millis(500)).await.unwrap().revision.unwrap();
    // On a slow machine, the key may already have expired.
    let kept = client.put("short", "b").keep_ttl().if_revision(revision).await;
    assert!(kept.err().is_none_or(|error| error.kind() == ErrorKind::Conflict));
    while !matches!(event(&mut watching).await, Event::Expired { .. }) {}
}

#[tokio::test]
async fn deadlines_are_kept_and_removed() {
    let (_cluster, client) = cluster().await;
    for client in [&MemoryKv::new().client(), &client] {
        tokio::join!(single_writes(client), updates(client), transactions(client), a_kept_ttl_expires(client));
    }
}
