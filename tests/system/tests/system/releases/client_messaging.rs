//! A program that uses all that `kv_client` gained for topics and blobs in release 0.1.2: names, signatures, fields and
//! variants. That it compiles is the test; it also runs. [`super::client_operations`] has the rest of that release.
//!
//! It is never changed. What a later release adds belongs into a file of its own.

use std::time::{Duration, SystemTime};

use futures_util::{Stream, TryStreamExt};
use kv_client::{
    Bytes, Client, ErrorKind, Result, Revision, Transaction,
    blobs::{
        Blob, Bucket, Collect, Collected, DeleteBlob, Download, GRACE_DEFAULT, NAME_BYTES_MAX, PIECE_BYTES, PutBlob,
    },
    testing::MemoryKv,
    topics::{
        BATCH_MAX, Consume, Consumer, Delivery, DeliveryId, Group, GroupStatus, Message, PartitionStatus, Position,
        Publish, Published, Received, Start, Subscribe, Subscriber, Topic, TopicOptions, TopicStatus,
        VISIBILITY_DEFAULT, Verdict, WhenFull,
    },
};

const WAIT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// Applications move these between tasks.
fn sent<T: Send>(value: T) -> T {
    value
}

fn stream<T>(_: &(impl Stream<Item = Result<T>> + Send + Unpin)) {}

async fn lifecycle(client: &Client) -> Result<()> {
    let topic: Topic = client.topic("events");
    let options =
        TopicOptions::default().partitions(2).max_messages(9).max_bytes(1 << 20).max_age(HOUR).max_attempts(3);
    sent(topic.create(options.when_full(WhenFull::DropOldest).group("audit"))).await?;
    assert!(!topic.create_if_absent(TopicOptions::queue()).await?);
    assert_eq!(client.topics().await?, [topic.name()]);
    assert_eq!(client.topics_with_prefix("ev").await?, ["events"]);

    let status: TopicStatus = topic.describe().await?;
    assert_eq!((status.name.as_str(), status.messages()), ("events", 0));
    let TopicOptions {
        partitions, is_queue, max_messages, max_bytes, max_age, max_attempts, when_full, groups, ..
    } = status.options.clone();
    assert_eq!((partitions, is_queue, max_messages, max_bytes), (2_u32, false, Some(9_u64), Some(1_u64 << 20)));
    assert_eq!((max_age, max_attempts, when_full), (Some(HOUR), Some(3_u32), WhenFull::DropOldest));
    assert_eq!(groups, ["audit"]);

    let PartitionStatus { first, next, messages, bytes, dropped, oldest, groups, .. } = status.partitions[0].clone();
    assert_eq!([first, next, messages, bytes, dropped], [0_u64; 5]);
    assert_eq!((oldest, groups.len()), (None::<SystemTime>, 1));
    let GroupStatus { name, waiting, pending, dead, .. } = status.groups().remove(0);
    assert_eq!((name.as_str(), [waiting, pending, dead]), ("audit", [0_u64; 3]));

    topic.configure(&status.options.when_full(WhenFull::Refuse)).await?;
    topic.delete().await?;
    assert_eq!(topic.describe().await.unwrap_err().kind(), ErrorKind::NotFound);
    Ok(())
}

async fn subscriptions(client: &Client) -> Result<()> {
    let topic = client.topic("news");
    topic.create(TopicOptions::default().max_messages(3)).await?;
    let publish: Publish = topic.publish("one").key("key").deadline(WAIT);
    let Published { partition, offset, .. } = publish.await?;
    assert_eq!((partition, offset), (0_u32, 0_u64));
    topic.publish_json(&2)?.await?;
    topic.publish_batch(["three"; BATCH_MAX][..1].to_vec()).await?;
    assert_eq!(topic.publish("four").await.unwrap_err().kind(), ErrorKind::Full);

    let subscribe: Subscribe = topic.subscribe().from(Start::Oldest);
    let mut subscriber: Subscriber = sent(subscribe.await?);
    stream(&subscriber);
    let message = match subscriber.next().await.unwrap()? {
        Received::Message(message) => message,
        Received::Dropped { partition, count } => panic!("{count} are dropped in {partition}"),
    };
    assert_eq!(message.text()?, "one");
    let Message { partition, offset, key, value, time, .. } = message;
    assert_eq!((partition, offset, key, value), (0_u32, 0_u64, Some(Bytes::from("key")), Bytes::from("one")));
    let _: Option<SystemTime> = time;

    let position: Position = subscriber.position().to_string().parse()?;
    let _: [Start; 3] = [Start::Now, Start::At(position.clone()), "now".parse()?];
    let Received::Message(second) = topic.subscribe().from(position).await?.next().await.unwrap()? else { panic!() };
    assert_eq!(second.json::<u8>()?, 2);
    Ok(())
}

async fn queues(client: &Client) -> Result<()> {
    let jobs = client.topic("jobs");
    jobs.create(TopicOptions::queue().max_attempts(1).group("workers")).await?;
    client.transact(Transaction::new().publish(&jobs, "a").publish_json(&jobs, &2)?).await?;
    client.transact(Transaction::new().publish_with_key(&jobs, "key", "c")).await?;

    let consume: Consume = jobs.consume("workers").visibility(VISIBILITY_DEFAULT).batch(1).max_bytes(1 << 20);
    let mut consumer: Consumer = sent(consume.await?);
    stream(&consumer);
    let first: Delivery = consumer.next().await.unwrap()?;
    assert_eq!((first.text()?, first.attempts()), ("a", 1_u32));
    first.extend(HOUR).await?;
    client.transact(Transaction::new().ack(&first).increment("done", 1)).await?;
    consumer.next_batch().await.unwrap()?[0].release().await?;
    drop(consumer);

    let claimed: Vec<Delivery> = jobs.consume("workers").batch(2).claim(WAIT).await?;
    let group: Group = jobs.group("workers");
    let id: DeliveryId = claimed[0].id().to_string().parse()?;
    let _: [Verdict; 3] = [Verdict::Done, Verdict::RetryAfter(HOUR), Verdict::Release];
    assert_eq!(group.settle([id], Verdict::Extend(HOUR)).await?, Vec::<DeliveryId>::new());
    claimed[0].retry_after(HOUR).await?;
    let last = &claimed[1];
    for step in 0..4 {
        let one_step = client.transaction(async |txn| {
            match step {
                0 => txn.ack(last),
                1 => txn.publish(&jobs, "d"),
                2 => txn.publish_with_key(&jobs, "key", "e"),
                _ => txn.publish_json(&jobs, &6)?,
            }
            Ok(())
        });
        one_step.await?;
    }

    let dead: Vec<Message> = group.dead().await?.try_collect().await?;
    assert_eq!((group.name(), dead.len()), ("workers", 1));
    assert_eq!([group.retry_dead().await?, group.discard_dead().await?], [1_u64, 0]);
    jobs.consume("workers").claim(WAIT).await?[0].ack().await?;
    assert!(group.remove().await?);
    Ok(())
}

async fn blobs(client: &Client) -> Result<()> {
    let bucket: Bucket = client.blobs("films").grace(GRACE_DEFAULT).grace(Duration::ZERO);
    let put: PutBlob<'_> = bucket.put("a", vec![7; PIECE_BYTES + 1]).if_absent().on_progress(|_: u64| {});
    let Blob { name, size, sha256, modified, revision, .. } = put.await?;
    assert_eq!((name.as_str(), size), ("a", PIECE_BYTES as u64 + 1));
    let _: ([u8; 32], SystemTime, Revision, usize) = (sha256, modified, revision, NAME_BYTES_MAX);
    let blob: Blob = bucket.put_reader("a", &b"read"[..]).if_revision(revision).await?;
    assert_eq!(bucket.head("a").await?, Some(blob.clone()));
    assert_eq!(bucket.list("").try_collect::<Vec<Blob>>().await?, std::slice::from_ref(&blob));

    let mut download: Download = sent(bucket.get("a").await?.unwrap().range(1..3));
    stream(&download);
    assert_eq!((download.blob(), download.remaining()), (&blob, 2_u64));
    assert_eq!(download.next().await.unwrap()?, "ea");
    assert_eq!(bucket.get("a").await?.unwrap().bytes().await?, "read");
    let _: &dyn object_store::ObjectStore = &bucket;

    let delete: DeleteBlob = bucket.delete("a").if_revision(blob.revision);
    assert!(delete.await?);
    let collect: Collect<'_> = bucket.collect_garbage().deep().on_progress(|_: u64| {});
    let Collected { pieces, uploads, waiting, .. } = collect.await?;
    assert_eq!([pieces, uploads, waiting], [1_u64, 1, 0]);
    Ok(())
}

#[tokio::test]
async fn a_program_for_the_topics_and_blobs_of_0_1_2_runs() -> Result<()> {
    let client = MemoryKv::new().client();
    lifecycle(&client).await?;
    subscriptions(&client).await?;
    queues(&client).await?;
    blobs(&client).await
}
