//! A program that uses all that `kv_client` and `kv_server::testing` gained in release 0.1.4: snapshots, the history and
//! backlog of topics, and protected backups. That it compiles is the test; it also runs.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use futures_util::Stream;
use kv_client::{
    Bytes, Call, Client, Count, Entries, Entry, ErrorKind, Get, KeyEntry, Keys, MapReduce, NodeId, OpenSnapshot,
    Result, Scan, Snapshot, Totals,
    admin::doctor::Finding,
    backup::{self, At, Backup, BackupOptions, Pruned, Retention, Store, StoreOptions},
    blocking,
    testing::{Failure, MemoryKv},
    topics::{Cursor, DelayedMessage, DelayedMessages, Message, Position, Start, TopicOptions},
};
use kv_server::{Config, testing::TestCluster};

use super::data::until_newest_level;

const WAIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Applications move these between tasks.
fn sent<T: Send>(value: T) -> T {
    value
}

fn shared(_: &(impl Clone + Debug + Send + Sync + 'static)) {}

fn stream<T>(_: &(impl Stream<Item = Result<T>> + Debug + Send + Unpin)) {}

fn accounts() -> Keys {
    Keys::prefix("accounts/")
}

fn value_bytes(entry: KeyEntry) -> usize {
    entry.value.len()
}

async fn snapshots(client: &Client) -> Result<()> {
    client.put("accounts/eu/ada", "70").await?;
    client.put("accounts/us/bob", "5").await?;
    let opening: OpenSnapshot = sent(client.snapshot(accounts()).deadline(WAIT));
    let call: Call<Result<Snapshot>> = opening.into_future();
    let snapshot = call.await?;
    shared(&snapshot);
    client.delete("accounts/eu/ada").await?;

    let get: Get = snapshot.get("accounts/eu/ada");
    assert_eq!(get.await?.unwrap().value, "70");
    let scan: Scan = snapshot.scan(accounts());
    assert_eq!(scan.await?.len(), 2);
    assert_eq!(snapshot.get(b"outside").await.unwrap_err().kind(), ErrorKind::Invalid);

    let count: Count<'_> = snapshot.count(accounts());
    assert_eq!(count.await?.keys, 2);
    let by_region: Count<'_, BTreeMap<Bytes, Totals>> = snapshot.count_by("accounts/", b"/");
    assert_eq!(by_region.await?.len(), 2);
    let bytes: MapReduce<usize> = snapshot.map_reduce(accounts(), value_bytes, |one, other| one + other);
    assert_eq!(bytes.await?, Some(3));

    sent(snapshot.close()).await
}

async fn failing_snapshots(kv: &MemoryKv) -> Result<()> {
    let client = kv.client();
    let snapshot = client.snapshot(..).await?;
    kv.forget_history();
    assert_eq!(snapshot.get("any").await.unwrap_err().kind(), ErrorKind::HistoryLost);

    kv.fail(Failure::new(ErrorKind::Denied).key("accounts/eu/ada"));
    assert_eq!(client.snapshot(accounts()).await.unwrap_err().kind(), ErrorKind::Denied);
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_snapshots_of_0_1_4_runs() -> Result<()> {
    let kv = MemoryKv::new();
    snapshots(&kv.client()).await?;
    failing_snapshots(&kv).await
}

#[test]
fn a_blocking_program_for_the_snapshots_of_0_1_4_runs() -> Result<()> {
    let kv = MemoryKv::new();
    let client = blocking::Client::new(kv.client())?;
    client.put("accounts/eu/ada", "70")?;
    let snapshot: blocking::Snapshot = client.snapshot(accounts())?;
    shared(&snapshot);
    client.delete("accounts/eu/ada")?;

    let entry: Option<Entry> = snapshot.get("accounts/eu/ada")?;
    assert_eq!(entry.unwrap().value, "70");
    let entries: blocking::Iter<Entries> = snapshot.scan(accounts());
    assert_eq!(entries.collect::<Result<Vec<KeyEntry>>>()?.len(), 1);
    assert_eq!(snapshot.run(|snapshot: &Snapshot| snapshot.scan(accounts()).keys_only())?.len(), 1);

    let totals: Totals = snapshot.count(accounts())?;
    assert_eq!(totals.keys, 1);
    let by_region: BTreeMap<Bytes, Totals> = snapshot.count_by("accounts/", b"/")?;
    assert_eq!(by_region.len(), 1);
    assert_eq!(snapshot.map_reduce(accounts(), value_bytes, |one, other| one + other)?, Some(2));

    snapshot.close()
}

async fn backlogs(client: &Client) -> Result<()> {
    let topic = client.topic("news");
    topic.create(TopicOptions::default().groups(["readers"])).await?;
    topic.publish_batch(["a", "b", "c", "d"]).await?;
    let page: Vec<Message> = sent(topic.history(0_u32, Some(3_u64), 2_usize)).await?;
    assert_eq!(Vec::from_iter(page.iter().map(|message| message.offset)), [1, 2]);

    assert_eq!("last:1".parse::<Start>()?, Start::Last(1_u64));
    assert_eq!("time:2027-01-31T09:00+01:00".parse::<Start>()?, "time:2027-01-31T08:00".parse::<Start>()?);
    let position: Position = topic.subscribe().from(Start::Last(1)).await?.position().clone();
    let _: u64 = position.topic_id();
    let cursors: &[Cursor] = position.cursors();
    assert_eq!(cursors[0].next, 3_u64);
    assert_eq!(Cursor::default(), Cursor { next: 0_u64, last_hash: 0_u64 });
    assert_eq!(Cursor::default().last(), None::<u64>);

    let group = topic.group("readers");
    assert_eq!(sent(group.skip(position)).await?, 3_u64);
    assert_eq!(group.skip(Start::Now).await?, 1);
    Ok(())
}

async fn delays(client: &Client) -> Result<()> {
    let topic = client.topic("mails");
    topic.create(TopicOptions::queue()).await?;
    topic.publish("later").key("ada").delay(HOUR).await?;
    assert!(!topic.publish("now").delay(Duration::ZERO).await?.is_delayed);

    let mut delayed: DelayedMessages = sent(topic.delayed()).await?;
    stream(&delayed);
    let message: DelayedMessage = sent(delayed.next()).await.unwrap()?;
    shared(&message);

    let DelayedMessage { partition, key, value, due_in, .. } = message;
    assert_eq!(partition, 0_u32);
    assert_eq!([key, Some(value)], [Some(Bytes::from("ada")), Some(Bytes::from("later"))]);
    assert!(due_in > WAIT);
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_topics_of_0_1_4_runs() -> Result<()> {
    let kv = MemoryKv::new();
    backlogs(&kv.client()).await?;
    delays(&kv.client()).await
}

async fn health(client: &Client) -> Result<()> {
    let layout = client.admin().layout().await?;
    assert!(!layout.is_level_rising());
    let _: bool = layout.node(NodeId(1)).unwrap().is_stalled;

    for id in ["restarts", "broken-connections", "elections"] {
        assert!(Finding::IDS.contains(&id), "{id}");
    }
    Ok(())
}

async fn backups(client: &Client, url: &str) -> backup::Result<()> {
    let store = Store::create(url, StoreOptions::default()).await?;
    let mut wanted = BackupOptions::default();
    client.put("doc/1", "kept").await?;
    assert!(!store.back_up(client, &wanted).await?.backup.is_protected);
    let older: Backup = sent(store.protect(&At::Newest)).await?;
    assert!(older.is_protected);

    wanted.is_protected = true;
    assert!(store.back_up(client, &wanted).await?.backup.is_protected);

    let mut retention = Retention::default();
    retention.last = 1;
    let Pruned { kept, .. } = sent(store.prune_with_orphans(&retention)).await?;
    assert_eq!(kept, 2);
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_operations_of_0_1_4_runs() {
    let configure = |config: &mut Config| {
        config.shards = 2;
        config.merge_room = Some(false);
        config.sets_watch_history = true;
    };
    let cluster = TestCluster::start_with(1, None, configure).await.unwrap();
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(WAIT).connect().await.unwrap();
    until_newest_level(&client).await;

    health(&client).await.unwrap();
    backups(&client, cluster.directory().join("store").to_str().unwrap()).await.unwrap();
}
