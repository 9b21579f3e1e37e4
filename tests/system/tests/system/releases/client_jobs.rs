//! A program that uses all that `kv_client` gained in release 0.1.3: delays, deduplication, workers, the placement of
//! leaders, retention, and restores of some keys. That it compiles is the test; it also runs.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::{
    future::{pending, ready},
    num::NonZeroUsize,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use futures_util::{Stream, TryStreamExt, stream::BoxStream};
use kv_client::{
    Client, ErrorKind, KeyEntry, Keys, NodeId, Result,
    admin::Outlook,
    backup::{
        self, BackupOptions, JOBS_DEFAULT, Plan, Preview, Pruned, Restored, Retention, Selection, Store, StoreOptions,
        Tracker, Verified,
    },
    testing::{Failure, MemoryKv},
    topics::{
        CONCURRENCY_MAX, Claims, DeadMessages, Delivery, DeliveryId, Job, JobError, Message, Nack, PartitionStatus,
        Published, Start, TopicOptions, Trouble, Work, Worked,
    },
};
use kv_server::testing::TestCluster;

use super::data::until_newest_level;

const WAIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Applications move these between tasks.
fn sent<T: Send>(value: T) -> T {
    value
}

fn stream<T>(_: &(impl Stream<Item = Result<T>> + Send + Unpin)) {}

async fn publishing(client: &Client) -> Result<()> {
    let topic = client.topic("mails");
    let options = TopicOptions::default().groups(["senders"]).backoff(WAIT, HOUR).dedup_window(HOUR).ordered();
    topic.create(options).await?;
    let TopicOptions { min_backoff, max_backoff, dedup_window, is_ordered, .. } = topic.describe().await?.options;
    assert_eq!([min_backoff, max_backoff, dedup_window], [WAIT, HOUR, HOUR]);
    assert!(is_ordered);

    let Published { is_delayed, .. } = topic.publish("later").delay(HOUR).await?;
    assert!(is_delayed);
    topic.publish("once").id("7").await?;
    let Published { is_duplicate, .. } = topic.publish("once").id(b"7").await?;
    assert!(is_duplicate);

    let status = topic.describe().await?;
    let PartitionStatus { delayed, delayed_bytes, .. } = status.partitions[0];
    assert_eq!([delayed, status.delayed()], [1_u64; 2]);
    assert!(delayed_bytes > 0_u64);

    let group = topic.group("audit");
    assert!(sent(group.add()).await?);
    topic.consume("audit").claim(WAIT).await?[0].ack().await?;
    let _: [Start; 3] = [Start::Time(SystemTime::UNIX_EPOCH), "ago:15m".parse()?, "time:2027-01-31T08:00".parse()?];
    assert_eq!("offset:0".parse::<Start>()?, Start::Offset(0_u64));
    assert_eq!(sent(group.rewind(Start::Offset(0))).await?, 1_u64);
    assert_eq!(sent(topic.purge()).await?, 2_u64);
    Ok(())
}

async fn failures(client: &Client) -> Result<()> {
    let jobs = client.topic("jobs");
    jobs.create(TopicOptions::queue()).await?;
    jobs.publish_batch(["a", "b", "c"]).await?;
    sent(jobs.consume("workers").await?.close()).await?;

    let mut claims: Claims = sent(jobs.consume("workers").claims()).await?;
    let claimed: Vec<Delivery> = sent(claims.claim(3_usize, WAIT)).await?;
    assert!(sent(claims.claim_unless(1_usize, ready(()))).await?.is_empty());
    assert_eq!(claimed[0].attempts, 1_u32);
    let _: &dyn Future<Output = Result<()>> = &sent(claimed[0].keep());

    let nack: Nack = Nack::new(404).retry_after(HOUR).dead();
    let _: &dyn std::error::Error = &nack;
    assert_eq!(Nack::from("busy"), Nack::from(String::from("busy")));
    let group = jobs.group("workers");
    sent(claimed[0].fail(nack.clone())).await?;
    assert_eq!(sent(group.fail([claimed[1].id()], nack)).await?, Vec::<DeliveryId>::new());
    claimed[2].fail("busy").await?;

    let mut dead: DeadMessages = sent(group.dead().await?);
    stream(&dead);
    let Message { reason, .. } = dead.next().await.unwrap()?;
    assert_eq!(reason, Some(String::from("404")));
    assert!(sent(group.retry_message(0_u32, 0_u64)).await?);
    assert!(sent(group.discard_message(0_u32, 1_u64)).await?);
    Ok(())
}

async fn handle(job: Job) -> std::result::Result<(), JobError> {
    let _: &Delivery = &job.clone();
    let _: &dyn Future<Output = ()> = &sent(job.cancelled());
    job.text()?.parse::<u8>().map_err(|_| Nack::new("no number").dead())?;
    Ok(())
}

async fn workers(client: &Client) -> Result<()> {
    let numbers = client.topic("numbers");
    numbers.create(TopicOptions::queue()).await?;
    numbers.publish_batch(["17", "seventeen"]).await?;

    let reasons = Arc::new(Mutex::new(Vec::new()));
    let reported = Arc::clone(&reasons);
    let report = move |trouble: Trouble<'_>| match trouble {
        Trouble::Failed(delivery, reason) => reported.lock().unwrap().push((delivery.offset, reason.to_owned())),
        Trouble::Outage(error) => panic!("{}", error.message()),
        Trouble::Lost(delivery) | Trouble::Unsettled(delivery) => panic!("{}", delivery.id()),
        other => panic!("{other}"),
    };

    let work: Work = numbers.consume("workers").work(handle).concurrency(CONCURRENCY_MAX).hold(HOUR).on_trouble(report);
    let work = work.stop(pending::<()>()).drain(WAIT).cancel(pending::<()>()).grace(WAIT).until_idle(WAIT).limit(2_u64);
    let Worked { done, failed, released, lost, .. } = sent(work).await?;
    assert_eq!([done, failed, released, lost], [1_u64, 1, 0, 0]);
    assert_eq!(*reasons.lock().unwrap(), [(1, String::from("no number"))]);
    Ok(())
}

async fn full_disk(kv: &MemoryKv) -> Result<()> {
    let client = kv.client();
    client.put("count", "3").await?;
    let entry: KeyEntry = client.scan_prefix("count").await?.remove(0);
    assert_eq!(entry.json::<u8>()?, 3);

    kv.fail(Failure::new(ErrorKind::DiskFull).storing_writes());
    client.delete("count").await?;
    assert!(client.put("count", "4").await.unwrap_err().may_pass());
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_job_queues_of_0_1_3_runs() -> Result<()> {
    let kv = MemoryKv::new();
    publishing(&kv.client()).await?;
    failures(&kv.client()).await?;
    workers(&kv.client()).await?;
    full_disk(&kv).await
}

async fn leaders(client: &Client) -> Result<()> {
    let layout = client.admin().layout().await?;
    let node = layout.node(NodeId(1)).unwrap();
    assert!(!node.is_slow);
    assert!(!node.is_address_taken());
    assert!(!layout.gathers_leaders());

    let is_placing = layout.is_placing_leaders();
    let Outlook { gathers_leaders, is_reordering, .. } = layout.outlook.unwrap_or_default();
    let _: [bool; 3] = [is_placing, gathers_leaders, is_reordering];
    Ok(())
}

async fn restores(client: &Client, mut verified: Verified) -> backup::Result<()> {
    sent(verified.leave_out_torn_parts()).await?;
    let left_out: &[String] = verified.left_out();
    assert!(left_out.is_empty());
    let batches: BoxStream<'_, backup::Result<Vec<KeyEntry>>> = verified.scan(Keys::prefix("doc/"));
    assert_eq!(batches.try_concat().await?.len(), 1);
    let entry: Option<KeyEntry> = sent(verified.get(b"doc/1")).await?;
    assert_eq!(entry.unwrap().value, "kept");

    client.delete("doc/1").await?;
    let _: Selection = Selection::key("doc/1");
    let plan: Plan = sent(verified.plan(client, Selection::prefix("doc/").only_missing())).await?;
    let Preview { missing, left_out, .. } = plan.preview().clone();
    assert_eq!(missing, 1_u64);
    assert_eq!(left_out, Vec::<String>::new());

    let Restored { written, left_out, .. } = sent(plan.restore(client)).await?;
    assert_eq!(written, 1_u64);
    assert_eq!(left_out, Vec::<String>::new());
    Ok(())
}

async fn backups(client: &Client, url: &str) -> backup::Result<()> {
    let tracker = Tracker::default();
    let mut options = StoreOptions::default();
    options.jobs = JOBS_DEFAULT.min(NonZeroUsize::MIN);
    options.tracker = tracker.clone();
    let store = Store::create(url, options).await?;

    let mut wanted = BackupOptions::default();
    wanted.retention = Retention::default();
    wanted.stays_encrypted = true;
    wanted.is_full = true;
    client.put("doc/1", "kept").await?;
    let older = store.back_up(client, &wanted).await?.backup;
    let newer = store.back_up(client, &wanted).await?.backup;
    let _: Vec<String> = tracker.take_warnings();
    restores(client, sent(store.salvage(&newer)).await?).await?;

    let mut retention = Retention::default();
    let Retention { last, hourly, daily, weekly, monthly, .. } = retention;
    assert_eq!([last, hourly, daily, weekly, monthly], [0_usize; 5]);
    retention.last = 1;
    let Pruned { removed, kept, freed_bytes, .. } = sent(store.preview_prune(&retention)).await?;
    assert_eq!(removed, [older.id]);
    assert_eq!(kept, 1_usize);
    assert!(freed_bytes > 0_u64);

    assert_eq!(sent(store.prune(&retention)).await?.removed, removed);
    assert_eq!(sent(store.remove(&[newer.id], true)).await?.kept, 0);
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_operations_of_0_1_3_runs() {
    let cluster = TestCluster::start_with(1, None, |config| config.shards = 2).await.unwrap();
    let client = Client::builder().url(&cluster.url()).unwrap().deadline(WAIT).connect().await.unwrap();
    until_newest_level(&client).await;

    leaders(&client).await.unwrap();
    backups(&client, cluster.directory().join("store").to_str().unwrap()).await.unwrap();
}

/// A program may use a transaction inside `catch_unwind`.
const _: fn() = || {
    fn is_unwind_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}
    is_unwind_safe::<kv_client::Transaction>();
};
