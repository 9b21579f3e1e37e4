//! A program that uses all else that `kv_client` gained in release 0.1.2, beside [`super::client_messaging`]: JSON, the
//! blocking client, counts, settings, the doctor and backups. That it compiles is the test; it also runs.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{
    collections::BTreeMap,
    num::NonZeroUsize,
    sync::Arc,
    time::{Duration, SystemTime},
};

use kv_client::{
    Bytes, Client, ClusterId, Consistency, Count, DeletePrefix, Entry, Error, KeyEntry, MapReduce, NodeId, Partition,
    Result, ShardId, Totals, Transaction, WatchMap, WatchToken, WatchedMap,
    admin::{
        Rights, Setting,
        doctor::{Checkup, Finding, Severity},
    },
    backup::{
        self, At, BYTES_PER_SECOND_DEFAULT, Backup, BackupOptions, Preview, Progress, Store, StoreOptions, Taken,
        Tracker, Verified, cancel_restore, check_restore,
    },
    blocking,
    json::{self, Json},
    testing::MemoryKv,
};
use kv_server::testing::TestCluster;

use super::data::until_newest_level;

const WAIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Applications move these between tasks.
fn sent<T: Send>(value: T) -> T {
    value
}

async fn values(client: &Client) -> Result<()> {
    client.put("lease", String::from("1")).ttl(HOUR).await?;
    client.put("lease", "2").keep_ttl().await?;
    client.transact(Transaction::new().put_keeping_ttl("lease", "3").put_json("doc", &[1])?).await?;
    client.remove_ttl("lease").await?;
    let entry: Entry = client.get("lease").await?.unwrap();
    assert_eq!((entry.text()?, entry.number()?, entry.json::<u8>()?), ("3", 3_i64, 3));

    let body = client.transaction(async |txn| {
        txn.increment("count", 1);
        txn.put_keeping_ttl("lease", "4");
        txn.put_json("copy", &txn.get_json::<Vec<u8>>("doc").await?)
    });
    body.await?;
    let refusal: Error = client.put("lease", "5").if_absent().await.unwrap_err();
    assert!(!refusal.message().is_empty());
    let guard = client.lock("lock").unless(std::future::pending()).await?;
    guard.unwrap().release().await
}

async fn typed_values(client: &Client) -> Result<()> {
    let numbers: Json<u32> = client.json();
    let mut watching = numbers.watch_prefix("n/").await?;
    let _: WatchToken = watching.token();
    numbers.put("n/1", &1).await?;
    let json::Entry { key, value, revision, .. } = numbers.update("n/1", |old| old.unwrap_or(0) + 1).await?;
    assert_eq!((key, value), (Bytes::from("n/1"), 2));
    assert_eq!(numbers.get("n/1").await?.unwrap().revision, revision);
    assert_eq!(numbers.scan_prefix("n/").await?.len(), 1);
    assert_eq!(numbers.scan("n/".."n0").stream().next().await.unwrap()?.value, 2);
    while !matches!(watching.next().await.unwrap()?, json::Event::Put(json::Entry { value: 2, .. })) {}
    drop((numbers.watch("n/1"), client.watch("n/1")));

    let watch: WatchMap = client.watched_map("n/").bytes_max(1 << 20);
    let mut map: WatchedMap = sent(watch.await?);
    client.put("n/2", "2").await?;
    while map.get("n/2").is_none() {
        map.changed().await?;
    }
    let snapshot: Arc<BTreeMap<Bytes, Entry>> = map.snapshot();
    assert_eq!((snapshot.len(), map.error().is_none()), (2, true));
    Ok(())
}

async fn bulk(client: &Client) -> Result<()> {
    let count: Count<'_> = client.count("n/".."n0").consistency(Consistency::Linearizable).deadline(WAIT);
    let Totals { keys, key_bytes, value_bytes, counters, sum, min, max, .. } = count.on_progress(|_: u64| {}).await?;
    assert_eq!([keys, key_bytes, value_bytes, counters], [2_u64, 6, 2, 2]);
    assert_eq!((sum, min, max), (4_i128, Some(2_i64), Some(2_i64)));
    let by_prefix: BTreeMap<Bytes, Totals> = client.count_by("n", "/").await?;
    assert_eq!(by_prefix.len(), 1);

    let mut found = 0;
    for partition in client.partitions("n/".."n0").await? {
        let partition: Partition = partition.after("n/1").to_string().parse()?;
        found += client.scan_partition(&partition).await?.len();
    }
    assert_eq!(found, 1);

    let sum: MapReduce<usize> =
        client.map_reduce("n/".."n0", |entry: KeyEntry| entry.key.len(), |one, other| one + other);
    assert_eq!(sum.parallelism(2).consistency(Consistency::Linearizable).deadline(WAIT).await?, Some(6));
    let delete: DeletePrefix<'_> = client.delete_prefix("n/").allow_all_keys().on_progress(|_: u64| {});
    assert_eq!(delete.await?, 2_u64);
    Ok(())
}

async fn operating(client: &Client) -> Result<()> {
    let admin = client.admin();
    admin.hold_upgrade().await?;
    admin.finish_upgrade().await?;
    admin.set("repair-paused", "true").await?;
    let layout = admin.layout().await?;
    assert_eq!(layout.setting("repair-paused"), Some("true"));
    let Setting { name, value, in_force, .. } = layout.settings[0].clone();
    let _: (String, Option<String>, BTreeMap<String, Vec<NodeId>>) = (name, value, in_force);
    admin.unset("repair-paused").await?;
    let _: Result<Vec<String>> = admin.invite_standing("*.example").await;
    let _: Result<Vec<String>> = admin.withdraw_standing("*.example").await;
    let _: Result<Vec<String>> = admin.standing_invitations().await;
    let _: Rights = Rights::default().backup();

    let node = NodeId(1);
    assert_eq!((layout.host_of(node), layout.members_of(node), layout.hosts().len()), (node, vec![node], 1));
    assert_eq!((layout.active_hosts(), layout.crowding(&[node])), (1, 1));
    let _: (Vec<ShardId>, Option<ShardId>) = (layout.crowded_shards(), layout.split_off(ShardId(1)));
    assert!(!client.detailed_status().await?.shards_that_need(node).is_empty());

    let Checkup { findings, capacity, .. } = admin.checkup().await?;
    let _: Option<f64> = capacity.days_left();
    for Finding { id, severity, what, advice, .. } in findings {
        assert!(Finding::IDS.contains(&id), "{what}; {advice}");
        assert!([Severity::Warning.name(), Severity::Critical.name()].contains(&severity.name()));
    }
    Ok(())
}

async fn backups(client: &Client, empty: &Client, url: &str) -> backup::Result<()> {
    let tracker = Tracker::default();
    let mut options = StoreOptions::default();
    options.settings = BTreeMap::<String, String>::new();
    options.timeout = WAIT;
    options.identities = String::new();
    options.tracker = tracker.clone();
    let mut wanted = BackupOptions::default();
    wanted.keep = NonZeroUsize::new(1);
    wanted.recipients = Vec::<String>::new();
    wanted.bytes_per_second = BYTES_PER_SECOND_DEFAULT;

    let store: Store = sent(Store::create(url, options)).await?;
    let Taken { backup, sent_bytes, pause, removed, is_noted, .. } = sent(store.back_up(client, &wanted)).await?;
    let _: (u64, Duration) = (sent_bytes, pause);
    assert_eq!((removed?, is_noted), (0_usize, true));
    let Progress { doing, done_bytes, total_bytes, .. } = tracker.progress();
    let _: (&'static str, u64, u64) = (doing, done_bytes, total_bytes);
    tracker.interrupt();
    assert!(matches!(store.list().await, Err(backup::Error::Interrupted)));

    let store = Store::open(url, StoreOptions::default()).await?;
    let Backup { id, time, cluster, data_bytes, stored_bytes, is_encrypted, .. } =
        sent(store.list()).await?.remove(0)?;
    let _: (SystemTime, ClusterId, u64, u64, bool) = (time, cluster, data_bytes, stored_bytes, is_encrypted);
    assert_eq!(cluster, client.cluster_id().await?);
    for at in [At::Newest, At::Time(time), At::Id(id.clone()), id.parse()?] {
        assert_eq!([sent(store.find(&at)).await?.id, sent(store.find_for(&at, cluster)).await?.id], [id.as_str(); 2]);
    }
    sent(store.pin(&backup)).await?;
    sent(store.verify_hashes(&backup)).await?;

    let verified: Verified = sent(store.verify(&backup)).await?;
    let Preview { keys, overwritten, examples, other_ttls, .. } = sent(verified.preview(client, b"lease")).await?;
    assert_eq!(([keys, overwritten, other_ttls], examples), ([1_u64, 0, 0], Vec::<Bytes>::new()));
    assert_eq!(sent(verified.restore_prefix(client, b"lease")).await?, 1_u64);
    assert_eq!(verified.users(), Vec::<(String, String)>::new());
    drop(sent(verified.restore_users(empty)));
    assert!(matches!(sent(check_restore(client, &backup)).await, Err(backup::Error::Invalid(_))));
    sent(verified.begin_restore(empty)).await?;
    assert_eq!(sent(verified.restore(empty)).await?, verified.keys());
    assert!(!sent(cancel_restore(empty)).await?);

    let _: [fn(String) -> backup::Error; 2] = [backup::Error::Store, backup::Error::Damaged];
    let _: fn(Error) -> backup::Error = backup::Error::Cluster;
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_operations_of_0_1_2_runs() {
    let start = || TestCluster::start_with(1, None, |config| config.shards = 2);
    let [cluster, empty] = [start().await.unwrap(), start().await.unwrap()];
    let connect = |cluster: &TestCluster| Client::builder().url(&cluster.url()).unwrap().deadline(WAIT);
    let id = connect(&cluster).connect().await.unwrap().cluster_id().await.unwrap();
    let client = connect(&cluster).cluster(id).connect().await.unwrap();
    until_newest_level(&client).await;

    values(&client).await.unwrap();
    typed_values(&client).await.unwrap();
    bulk(&client).await.unwrap();
    operating(&client).await.unwrap();
    let url = cluster.directory().join("store");
    backups(&client, &connect(&empty).connect().await.unwrap(), url.to_str().unwrap()).await.unwrap();
}

#[test]
fn a_blocking_program_of_0_1_2_runs() -> Result<()> {
    let kv = MemoryKv::new();
    kv.interrupt_after(usize::MAX, || {});
    let client = blocking::Client::new(kv.client())?;
    assert!(blocking::Client::connect("").is_err());
    let _: fn(kv_client::ClientBuilder) -> Result<blocking::Client> = blocking::Client::connect_with;

    let mut watching: blocking::Iter<_> = client.watch("a")?;
    client.put("a", "1")?;
    client.put_copy("b", b"2")?;
    assert!(watching.next().is_some());
    assert_eq!(client.increment("a", 1)?, 2);
    client.update("b", |_| "3")?;
    client.transact(Transaction::new().put("c", "4"))?;
    assert_eq!(client.transaction(|txn: blocking::Txn| txn.get_json::<u8>("b"))?, Some(3));
    assert!(client.try_transaction(|txn| Ok::<_, Error>(txn.get("c")?.is_some()))?);

    let guard: blocking::LockGuard = client.lock("lock")?;
    guard.release()?;
    client.delete("c")?;
    assert_eq!(client.get("c")?, None);
    assert_eq!(client.scan("a".."c").count(), 2);
    assert_eq!(client.iterate(client.run(|client| async { client.scan("a".."b").stream() })).count(), 1);
    Ok(())
}
