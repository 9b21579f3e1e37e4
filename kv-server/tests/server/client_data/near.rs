//! Tests the client's near-cache against real nodes.
//!
//! No test expects a cache hit by a particular time. Instead, the tests wait for hits, and check each response against
//! the time at which its get started.

use std::time::{Duration, Instant};

use kv_client::{Client, ClientBuilder, Consistency, ErrorKind, Read, Transaction, admin::Rights};
use kv_server::testing::TestCluster;
use tokio::time::sleep;

use crate::client_data::{TIMEOUT, cluster, text, with_timeout};

const BOUND: Duration = Duration::from_millis(800);
const PAUSE: Duration = Duration::from_millis(10);

fn cached(cluster: &TestCluster) -> ClientBuilder {
    let builder = Client::builder().url(&cluster.url()).unwrap().deadline(TIMEOUT);
    builder.consistency(Consistency::Bounded(BOUND)).near_cache("near/", 1 << 20)
}

/// Reads `key` repeatedly until a near-cache hit returns `value`, and returns that read.
async fn hit(client: &Client, key: &str, value: Option<&str>) -> Read {
    with_timeout(async {
        loop {
            let hits = client.near_cache_statistics().hits;
            let read = client.get(key).read().await.unwrap();
            let is_hit = client.near_cache_statistics().hits > hits;
            if is_hit && read.entry.as_ref().map(|entry| text(&entry.value)).as_deref() == value {
                assert!(read.age.unwrap() <= BOUND);
                return read;
            }
            sleep(PAUSE).await;
        }
    })
    .await
}

/// Asserts that gets return `value` for all `keys` once the staleness bound has elapsed, whether or not they hit the
/// client's near-cache. The keys are read continuously until then. The caller must have changed the keys beforehand.
async fn all_become(client: &Client, keys: &[String], value: Option<&str>) {
    let changed = Instant::now();
    while changed.elapsed() <= BOUND {
        client.get_many(keys).await;
        sleep(PAUSE).await;
    }
    for entry in client.get_many(keys).await {
        assert_eq!(entry.unwrap().map(|entry| text(&entry.value)).as_deref(), value);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn only_bounded_gets_under_the_prefix_hit_and_they_do_so_while_other_keys_change() {
    let (cluster, writer) = cluster().await;
    let client = cached(&cluster).connect().await.unwrap();
    writer.put("near/{a}", "1").await.unwrap();
    let busy = tokio::spawn(async move {
        loop {
            writer.put("far/{a}", "v").await.unwrap();
            sleep(PAUSE).await;
        }
    });

    hit(&client, "near/absent", None).await;
    // A cache hit requires a freshness confirmation within the staleness bound, so the second hit relies on a newer
    // confirmation of the same entry.
    let first = hit(&client, "near/{a}", Some("1")).await;
    sleep(2 * BOUND).await;
    assert_eq!(hit(&client, "near/{a}", Some("1")).await.entry, first.entry);
    busy.abort();

    let before = client.near_cache_statistics();
    assert_eq!((before.entries, before.bytes, before.invalidations), (2, 2 * 192 + 11 + 8 + 1, 0));
    client.get("far/{a}").await.unwrap();
    for consistency in [Consistency::Linearizable, Consistency::Stale, Consistency::Bounded(Duration::ZERO)] {
        client.get("near/{a}").consistency(consistency).await.unwrap();
    }
    let after = client.near_cache_statistics();
    assert_eq!((after.hits, after.misses, after.entries), (before.hits, before.misses, 2));

    client.put("near/absent", "own").await.unwrap();
    client.transact(Transaction::new().delete("near/{a}")).await.unwrap();
    assert_eq!(client.near_cache_statistics().entries, 0);

    assert_eq!(cached(&cluster).near_cache("near/", 64).connect_lazy().unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
#[ignore = "slow"]
async fn each_prefix_has_a_cache_of_its_own_size() {
    let (cluster, writer) = cluster().await;
    let one_entry_bytes = 300;
    let builder = cached(&cluster).near_cache("flags/", 1 << 20).near_cache("near/few/", one_entry_bytes);
    let client = builder.connect().await.unwrap();
    writer.put("flags/a", "1").await.unwrap();

    hit(&client, "flags/a", Some("1")).await;
    for key in ["near/a", "near/few/a", "near/few/b"] {
        hit(&client, key, None).await;
    }
    assert_eq!(client.near_cache_statistics().entries, 3, "the longest prefix has room for only one of its keys");

    client.transact(Transaction::new().delete("flags/a").delete("near/a").delete("near/few/b")).await.unwrap();
    assert_eq!(client.near_cache_statistics().entries, 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn changes_of_another_client_show_within_the_bound_also_after_a_split_and_an_expiry() {
    let (cluster, writer) = cluster().await;
    let client = cached(&cluster).connect().await.unwrap();
    let keys: Vec<_> = (0..24).map(|number| format!("near/{number}")).collect();

    let mut held = None;
    for value in ["before the split", "after the split"] {
        for key in &keys {
            hit(&client, key, held).await;
        }
        if held.is_some() {
            let shard = writer.admin().layout().await.unwrap().shards.last().unwrap().shard;
            writer.admin().split(shard).wait(TIMEOUT).await.unwrap();
        }
        crate::client_data::put_all(&writer, &keys, value).await;
        held = Some(value);
        all_become(&client, &keys, held).await;
    }

    for key in &keys {
        hit(&client, key, held).await;
    }
    writer.renew(&keys[0], Duration::from_millis(1)).await.unwrap();
    with_timeout(async {
        while writer.get(&keys[0]).await.unwrap().is_some() {
            sleep(PAUSE).await;
        }
    })
    .await;
    all_become(&client, &keys[..1], None).await;

    assert!(client.near_cache_statistics().invalidations > 0, "the shards have named the keys that changed");
}

#[tokio::test]
#[ignore = "slow"]
async fn partitioned_or_killed_nodes_cause_no_hit_past_the_bound() {
    let (mut cluster, writer) = cluster().await;
    let client = cached(&cluster).connect().await.unwrap();
    let falls_silent = async || {
        let since = Instant::now();
        let get = || client.get("near/a").deadline(Duration::from_millis(100));
        // Wait for twice the staleness bound, to allow for messages that were still in flight.
        while since.elapsed() <= 2 * BOUND {
            let _either_way = get().await;
            sleep(PAUSE).await;
        }
        let hits = client.near_cache_statistics().hits;
        assert!(get().await.is_err());
        assert_eq!(client.near_cache_statistics().hits, hits);
    };
    writer.put("near/a", "1").await.unwrap();
    hit(&client, "near/a", Some("1")).await;
    cluster.partition(&[1], &[2, 3]).unwrap();
    cluster.partition(&[2], &[3]).unwrap();
    falls_silent().await;
    cluster.heal();
    writer.put("near/a", "2").await.unwrap();
    hit(&client, "near/a", Some("2")).await;
    (1..=3).for_each(|node| cluster.kill(node).unwrap());
    falls_silent().await;
}

#[tokio::test]
async fn a_revoked_user_loses_the_cache_and_a_partly_permitted_user_bypasses_it() {
    let cluster = TestCluster::start_secure_with(1, None, |config| config.shards = 1).await.unwrap();
    let admin = cached(&cluster).connect().await.unwrap().admin();
    let user = admin.add_user("app", Rights::default().write("near/")).await.unwrap();
    let client = cached(&cluster).token(user.token.reveal()).connect().await.unwrap();
    hit(&client, "near/a", None).await;
    hit(&client, "near/b", None).await;
    admin.set_rights("app", Rights::default().write("near/b").unterminated("near/b")).await.unwrap();
    let for_ever = Consistency::Bounded(Duration::MAX);
    with_timeout(async {
        while client.near_cache_statistics().failures == 0 || client.get("near/a").consistency(for_ever).await.is_ok() {
            client.get("near/b").await.unwrap();
            sleep(PAUSE).await;
        }
    })
    .await;
    let hits = client.near_cache_statistics().hits;
    assert!(client.get("near/a").consistency(for_ever).await.is_err());
    assert_eq!(client.get("near/b").consistency(for_ever).await.unwrap(), None);
    assert_eq!(client.near_cache_statistics().hits, hits);
}
