//! Tests how backlogs of retried and delayed messages affect subscribers, new consumer groups, operator commands and
//! imports.

use std::time::{Duration, UNIX_EPOCH};

use kv_client::{
    Client, ErrorKind,
    import::{Import, ImportOptions},
    testing::{Failure, MemoryKv},
    topics::{Delivery, Message, Received, Start, Subscriber, Topic, TopicOptions, Verdict, WhenFull},
};
use kv_core::level::Level;
use kv_proto::{convert::message_to_value, v1::TopicMessage};
use kv_server::testing::{TestCluster, until};

const HOUR: Duration = Duration::from_hours(1);
/// Timeout for every wait. Only a failing test should reach it.
const TIMEOUT: Duration = Duration::from_secs(90);

async fn create(client: &Client, name: &str, options: TopicOptions) -> Topic {
    client.topic(name).create(options).await.unwrap();
    client.topic(name)
}

async fn depth(topic: &Topic) -> u64 {
    topic.describe().await.unwrap().messages()
}

async fn received(subscriber: &mut Subscriber) -> Received {
    tokio::time::timeout(TIMEOUT, subscriber.next()).await.unwrap().unwrap().unwrap()
}

async fn message(subscriber: &mut Subscriber) -> Message {
    let Received::Message(message) = received(subscriber).await else { panic!("messages were dropped") };
    message
}

/// Creates a queue with 1,000 messages. The consumer group `old` acknowledges those at odd offsets, and postpones those
/// at even offsets for a later retry. Returns the queue and the offsets of the postponed messages.
async fn queue_with_scattered_retries(client: &Client, name: &str) -> (Topic, Vec<u64>) {
    let topic = create(client, name, TopicOptions::queue()).await;
    for _ in 0..10 {
        topic.publish_batch(["job"; 100]).await.unwrap();
        let jobs = topic.consume("old").visibility(HOUR).batch(100).claim(TIMEOUT).await.unwrap();
        for (first, verdict) in [(0, Verdict::RetryAfter(HOUR)), (1, Verdict::Done)] {
            topic.group("old").settle(jobs[first..].iter().step_by(2).map(Delivery::id), verdict).await.unwrap();
        }
    }
    (topic, (0..1_000).step_by(2).collect())
}

/// Claims and acknowledges all messages that are currently available to `group`, and returns their offsets.
async fn drain(topic: &Topic, group: &str) -> Vec<u64> {
    let mut offsets = Vec::new();
    loop {
        let jobs = topic.consume(group).visibility(HOUR).batch(128).claim(Duration::ZERO).await.unwrap();
        if jobs.is_empty() {
            return offsets;
        }
        offsets.extend(jobs.iter().map(|job| job.offset));
        topic.group(group).settle(jobs.iter().map(Delivery::id), Verdict::Done).await.unwrap();
    }
}

/// Subscribes from the start of a queue to which 1,000 messages were published, and returns the offsets of the messages
/// received. Messages that were already deleted are skipped.
async fn subscribed(topic: &Topic) -> Vec<u64> {
    let mut subscriber = topic.subscribe().from(Start::Oldest).await.unwrap();
    let mut offsets = Vec::new();
    let mut dropped = 0;
    while offsets.len() as u64 + dropped < 1_000 {
        match received(&mut subscriber).await {
            Received::Message(message) => offsets.push(message.offset),
            Received::Dropped { count, .. } => dropped += count,
        }
    }
    offsets
}

/// Checks that partition 0 holds exactly the offsets in `stored` when it is read from the end, both by paging backwards
/// with `history` and by subscribing with `Start::Last`.
async fn check_from_the_end(topic: &Topic, stored: &[u64]) {
    let mut before = None;
    for expected in stored.rchunks(128).chain([&stored[..0]]) {
        let page = topic.history(0, before, 128).await.unwrap();
        assert_eq!(page.iter().map(|message| message.offset).collect::<Vec<_>>(), expected);
        before = expected.first().copied();
    }

    let end = topic.describe().await.unwrap().partitions[0].next;
    for count in [0, 1, 2, 3, 400, usize::MAX] {
        let subscriber = topic.subscribe().from(Start::Last(count as u64)).await.unwrap();
        let expected = stored.get(stored.len().saturating_sub(count)).unwrap_or(&end);
        assert_eq!(subscriber.position().cursors()[0].next, *expected, "last:{count}");
    }
}

async fn replace_the_group(topic: &Topic, waiting: &[u64]) {
    topic.group("new").add().await.unwrap();
    assert_eq!(topic.describe().await.unwrap().groups()[0].waiting, 500);
    assert_eq!(subscribed(topic).await, waiting);
    check_from_the_end(topic, waiting).await;

    topic.group("old").remove().await.unwrap();
    assert_eq!(drain(topic, "new").await, waiting);
    assert_eq!(depth(topic).await, 0);
}

#[tokio::test]
async fn retried_messages_reach_a_subscriber_and_a_new_group() {
    let (topic, waiting) = queue_with_scattered_retries(&MemoryKv::new().client(), "jobs").await;
    replace_the_group(&topic, &waiting).await;
}

async fn topic_with_long_backlog(client: &Client) -> Topic {
    let topic = create(client, "news", TopicOptions::default()).await;
    for _ in 0..35 {
        topic.publish_batch(["item"; 100]).await.unwrap();
    }
    topic
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_reads_a_long_backlog_even_if_every_scan_fails() {
    let store = MemoryKv::new();
    let topic = topic_with_long_backlog(&store.client()).await;
    store.fail(Failure::new(ErrorKind::Overloaded).scans().always());

    let mut subscriber = topic.subscribe().from(Start::Oldest).await.unwrap();
    for offset in 0..3_500 {
        let message = match subscriber.next().await.unwrap() {
            Ok(Received::Message(message)) => message,
            other => {
                assert_eq!(other.unwrap_err().kind(), ErrorKind::Overloaded);
                message(&mut subscriber).await
            }
        };
        assert_eq!(message.offset, offset);
    }
}

#[tokio::test(start_paused = true)]
async fn a_subscriber_scans_a_long_backlog_and_reports_its_missing_messages() {
    let store = MemoryKv::new();
    let client = store.client().with_record_access();
    let topic = topic_with_long_backlog(&client).await;
    let stored = client.scan_prefix("topics/news/{news/0}m/").await.unwrap();

    // Messages are missing at the start of the first scan, and in the middle and at the end of later ones.
    let missing: Vec<_> = [128, 500].into_iter().chain(1_000..2_000).collect();
    for offset in &missing {
        client.delete(&stored[*offset].key).await.unwrap();
    }
    client.put([&stored[200].key[..], b"0"].concat(), "not a message").await.unwrap();
    store.fail(Failure::new(ErrorKind::Internal).gets().key(&stored[300].key).always());

    let mut subscriber = topic.subscribe().from(Start::Oldest).await.unwrap();
    let (mut next, mut dropped) = (0, Vec::new());
    while next < stored.len() {
        match received(&mut subscriber).await {
            Received::Message(message) => {
                assert_eq!((message.offset, &message.value[..]), (next as u64, &b"item"[..]));
                next += 1;
            }
            Received::Dropped { count, .. } => {
                dropped.extend(next..next + count as usize);
                next += count as usize;
            }
        }
    }
    assert_eq!(dropped, missing);
}

#[tokio::test]
#[ignore = "slow"]
async fn messages_that_level_4_has_parked_reach_everybody_after_the_upgrade() {
    let mut cluster = TestCluster::start_with(1, None, |config| {
        config.settings.raise_ticks = 20;
        config.settings.level = Level::TOPIC_TIMERS;
    })
    .await
    .unwrap();
    let client = cluster.client().await.unwrap();
    until(async || client.admin().layout().await.is_ok_and(|layout| layout.level == Level::TOPIC_TIMERS.0)).await;
    let (topic, waiting) = queue_with_scattered_retries(&client, "jobs").await;
    assert_eq!(subscribed(&topic).await, waiting);
    check_from_the_end(&topic, &waiting).await;

    cluster.kill(1).unwrap();
    cluster.configure(1, |config| config.settings.level = Level::NEWEST).unwrap();
    cluster.restart(1).unwrap();
    until(async || topic.group("old").skip(Start::Oldest).await.is_ok()).await;
    replace_the_group(&cluster.client().await.unwrap().topic("jobs"), &waiting).await;
}

#[tokio::test]
async fn a_skip_and_a_rewind_end_the_retries_that_they_pass() {
    let (topic, waiting) = queue_with_scattered_retries(&MemoryKv::new().client(), "jobs").await;
    assert_eq!(topic.group("old").skip(Start::Offset(waiting[200])).await.unwrap(), 200);
    assert_eq!(topic.describe().await.unwrap().partitions[0].first, waiting[200]);

    assert_eq!(topic.group("old").rewind(Start::Offset(waiting[300])).await.unwrap(), 200);
    assert_eq!(drain(&topic, "old").await, waiting[300..]);
    assert_eq!(depth(&topic).await, 100);
}

#[tokio::test(start_paused = true)]
async fn a_start_by_time_misses_nothing_before_delayed_messages_that_came_late() {
    let client = MemoryKv::new().client();
    let topic = create(&client, "log", TopicOptions::default()).await;
    topic.publish_batch(["late"; 6]).delay(HOUR).await.unwrap();
    topic.publish_batch(["prompt"; 3]).await.unwrap();
    tokio::time::sleep(2 * HOUR).await;
    assert_eq!(depth(&topic).await, 9);

    // Rewrite the timestamps as they would be after an outage from 15 ms to 30 ms.
    for (offset, time_ms) in [10, 30, 40, 20, 20, 20, 20, 20, 20].into_iter().enumerate() {
        let value = message_to_value(&TopicMessage { time_ms, ..TopicMessage::default() }).unwrap();
        client
            .with_record_access()
            .put(format!("topics/log/{{log/0}}m/{offset:020}"), value.as_bytes().clone())
            .await
            .unwrap();
    }
    for (time_ms, offset) in [(10, 0), (20, 1), (30, 1), (40, 2)] {
        let start = Start::Time(UNIX_EPOCH + Duration::from_millis(time_ms));
        assert_eq!(message(&mut topic.subscribe().from(start).await.unwrap()).await.offset, offset);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_import_in_any_order_keeps_the_order_of_delayed_messages() {
    for is_backup in [true, false] {
        let client = MemoryKv::new().client();
        let topic = create(&client, "mails", TopicOptions::default()).await;
        for (numbers, delay) in [(200..300, HOUR), (0..100, HOUR / 60), (100..200, HOUR / 60)] {
            topic.publish_batch(numbers.map(|number| number.to_string())).delay(delay).await.unwrap();
        }
        let entries = client.scan_prefix("topics/").await.unwrap();
        topic.delete().await.unwrap();

        let import = Import::new(&client, ImportOptions { has_whole_partitions: is_backup, ..Default::default() });
        for (at, entry) in entries.into_iter().enumerate().rev() {
            // An export reads later keys at a later time, so their remaining TTLs are shorter.
            let passed = Duration::from_millis(if is_backup { 0 } else { at as u64 });
            import.put(entry.key, entry.value, entry.ttl.map(|ttl| ttl - passed)).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        import.finish().await.unwrap();

        tokio::time::sleep(HOUR / 2).await;
        assert_eq!(depth(&topic).await, 200);
        tokio::time::sleep(HOUR / 2).await;
        let mut subscriber = topic.subscribe().from(Start::Oldest).await.unwrap();
        for number in 0..300 {
            assert_eq!(message(&mut subscriber).await.value, number.to_string());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_settled_and_expired_messages_do_not_count_among_the_last() {
    let options = TopicOptions::queue().max_messages(6).max_age(HOUR).when_full(WhenFull::DropOldest);
    let topic = create(&MemoryKv::new().client(), "jobs", options).await;
    check_from_the_end(&topic, &[]).await;

    for _ in 0..8 {
        topic.publish("job").await.unwrap();
    }
    check_from_the_end(&topic, &[2, 3, 4, 5, 6, 7]).await;

    let jobs = topic.consume("workers").batch(6).claim(TIMEOUT).await.unwrap();
    for index in [2, 3, 5] {
        jobs[index].ack().await.unwrap();
    }
    check_from_the_end(&topic, &[2, 3, 6]).await;

    tokio::time::sleep(2 * HOUR).await;
    check_from_the_end(&topic, &[]).await;
}

#[tokio::test]
async fn a_group_moves_to_the_last_messages_of_each_partition() {
    let topic = create(&MemoryKv::new().client(), "log", TopicOptions::default().partitions(2).group("audit")).await;
    for _ in 0..2 {
        topic.publish_batch(["line"; 5]).await.unwrap();
    }

    assert_eq!(topic.group("audit").skip(Start::Last(1)).await.unwrap(), 8);
    assert_eq!(topic.group("audit").rewind(Start::Last(2)).await.unwrap(), 2);
    assert_eq!(drain(&topic, "audit").await, [3, 4, 3, 4]);
    assert_eq!(topic.history(1, None, 1).await.unwrap()[0].partition, 1);
}

#[tokio::test]
async fn a_page_of_history_is_bounded_and_keeps_the_newest_messages() {
    let topic = create(&MemoryKv::new().client(), "log", TopicOptions::default()).await;
    topic.publish_batch([0, 1, 2].map(|byte: u8| vec![byte; 600_000])).await.unwrap();

    let page = topic.history(0, Some(u64::MAX), 50).await.unwrap();
    assert_eq!(page.iter().map(|message| message.value[0]).collect::<Vec<_>>(), [1, 2]);

    for (partition, limit) in [(1, 50), (0, 0), (0, 129)] {
        assert_eq!(topic.history(partition, None, limit).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    topic.delete().await.unwrap();
    assert_eq!(topic.history(0, None, 50).await.unwrap_err().kind(), ErrorKind::NotFound);
}
