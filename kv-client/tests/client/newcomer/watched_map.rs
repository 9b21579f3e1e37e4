//! Tests `WatchedMap`, a local copy of the keys under a prefix. See `data_failures/nodes.rs` for a watch that fails in
//! the middle of a listing.

use std::time::Duration;

use kv_client::{Bytes, ErrorKind, WatchedMap, testing::MemoryKv};
use kv_server::testing::TestCluster;

const MINUTE: Duration = Duration::from_mins(1);

fn keys(map: &WatchedMap) -> Vec<Bytes> {
    map.snapshot().keys().cloned().collect()
}

#[tokio::test(start_paused = true)]
async fn it_follows_expiry_and_a_loss_of_history_and_ends_with_its_last_clone() -> kv_client::Result<()> {
    let kv = MemoryKv::new();
    let client = kv.client();
    client.put("c/1", "1").ttl(MINUTE).await?;
    client.put("c/2", "2").await?;
    client.put("other", "3").await?;
    let mut map = client.watched_map("c/").await?.clone();
    let first = map.snapshot();
    map.changed().await?;
    assert_eq!(keys(&map), ["c/2"]);
    client.delete("c/2").await?;
    client.put("c/3", "3").await?;
    kv.forget_history();
    map.changed().await?;
    assert_eq!(keys(&map), ["c/3"]);
    assert_eq!((map.get("c/3"), first.len()), (client.get("c/3").await?, 2));
    assert!(tokio::time::timeout(MINUTE, map.changed()).await.is_err());
    assert!(map.error().is_none());
    drop(map);
    tokio::time::sleep(MINUTE).await;
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
    Ok(())
}

#[tokio::test]
async fn it_stops_at_its_limit() -> kv_client::Result<()> {
    let client = MemoryKv::new().client();
    let mut map = client.watched_map("").bytes_max(1_000).await?;
    for key in ["a", "a", "a", "b"] {
        assert!(map.error().is_none());
        client.put(key, vec![0; 600]).await?;
        map.changed().await?;
    }
    assert!(map.changed().await.unwrap_err().to_string().contains("bytes_max"));
    assert_eq!(client.watched_map("").bytes_max(1_000).await.unwrap_err().kind(), ErrorKind::Invalid);
    Ok(())
}

#[tokio::test]
async fn it_survives_an_outage() -> kv_client::Result<()> {
    let mut cluster = TestCluster::start_with(1, None, |config| config.shards = 3).await.unwrap();
    let client = kv_client::Client::builder().url(&cluster.url())?.deadline(MINUTE).connect().await?;
    client.put("a", "1").await?;
    let mut map = client.watched_map("").await?;
    cluster.kill(1).unwrap();
    assert_eq!(keys(&map), ["a"]);
    cluster.restart(1).unwrap();
    client.put("b", "2").await?;
    while keys(&map) == ["a"] {
        tokio::time::timeout(MINUTE, map.changed()).await.unwrap()?;
    }
    assert_eq!(keys(&map), ["a", "b"]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn it_catches_up_on_more_changes_than_its_limit_and_reloads_after_a_day() -> kv_client::Result<()> {
    let kv = MemoryKv::new();
    let client = kv.client();
    client.put("z", vec![0; 800]).await?;
    let map = client.watched_map("").bytes_max(1_000).await?;

    // The new key arrives before the delete that makes space for it.
    for (old, new, offline) in [("z", "y", Duration::ZERO), ("y", "x", Duration::from_hours(25))] {
        client.delete(old).await?;
        client.put(new, vec![0; 800]).await?;
        kv.forget_history();
        kv.advance(offline);
        tokio::time::sleep(MINUTE).await;
        assert_eq!(keys(&map), [new]);
        assert!(map.error().is_none());
    }
    Ok(())
}
