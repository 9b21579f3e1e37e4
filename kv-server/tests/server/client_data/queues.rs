//! Tests delayed messages, deduplication, retries and topic administration, against both the in-memory store and a real
//! cluster.

use std::time::SystemTime;

use kv_client::{
    ErrorKind,
    topics::{Delivery, Nack, Start, Topic, TopicOptions, Verdict},
};
use kv_core::level::Level;
use kv_server::testing::until;

use super::{
    topics::{HOUR, MOMENT, assert_refused, consumer, create, delivery, depth, message},
    *,
};

/// Publishes `batches` full batches of messages, receives them as a consumer, and schedules every message for a retry
/// after `pause`.
async fn postpone(topic: &Topic, batches: usize, pause: Duration) {
    let mut claimed = Vec::new();
    for _ in 0..batches {
        topic.publish_batch(["down"; 128]).await.unwrap();
        claimed.extend(topic.consume("g").visibility(HOUR).batch(128).claim(TIMEOUT).await.unwrap());
        if pause == HOUR {
            topic.group("g").settle(claimed.drain(..).map(|one| one.id()), Verdict::RetryAfter(pause)).await.unwrap();
        }
    }
    topic.group("g").settle(claimed.iter().map(Delivery::id), Verdict::RetryAfter(pause)).await.unwrap();
}

async fn a_delayed_message_comes_after_later_ones(client: &Client) {
    let topic = create(client, "delays", TopicOptions::queue().max_messages(3)).await;
    let mut consumer = consumer(&topic, "g").await;
    let far = SystemTime::now() + HOUR;
    assert!(topic.publish_batch(["far", "farther"]).delay(HOUR).await.unwrap().is_delayed);
    let (soon, _) = tokio::join!(delivery(&mut consumer), async { topic.publish("soon").delay(MOMENT).await.unwrap() });
    assert_eq!((soon.text().unwrap(), soon.offset), ("soon", 0));
    assert!(soon.time < Some(far));

    assert_refused(topic.publish("more").await, ErrorKind::Full, "2 of its messages are delayed");
    assert_refused(topic.publish("never").delay(Duration::MAX).await, ErrorKind::Invalid, "a delay must be between");
    assert_refused(topic.publish(vec![0; (1 << 20) - 32]).delay(HOUR).await, ErrorKind::Invalid, "less 64 bytes");
    let status = topic.describe().await.unwrap();
    assert_eq!((status.messages(), status.delayed()), (1, 2));
}

async fn an_id_stores_once_in_any_number_of_partitions(client: &Client) {
    let topic = create(client, "once", TopicOptions::default().partitions(8).dedup_window(HOUR)).await;
    let first = topic.publish("a").id("order-17").await.unwrap();
    for _ in 0..8 {
        let again = topic.publish("b").id("order-17").await.unwrap();
        assert_eq!((again.partition, again.offset, again.is_duplicate), (first.partition, 0, true));
    }
    assert_refused(topic.publish("c").id("").await, ErrorKind::Invalid, "1 to 128 bytes");
    assert_eq!(depth(&topic).await, 1);
}

async fn a_publish_without_a_key_passes_over_full_partitions(client: &Client) {
    let topic = create(client, "uneven", TopicOptions::default().partitions(3).max_messages(2)).await;
    topic.publish_batch(["a", "b"]).key("k").await.unwrap();
    for _ in 0..4 {
        topic.publish("c").await.unwrap();
    }
    assert_refused(topic.publish("d").await, ErrorKind::Full, "is full");
}

async fn postponed_messages_stop_nothing_and_a_purge_finds_them_all(client: &Client) {
    let topic = create(client, "hooks", TopicOptions::queue()).await;
    postpone(&topic, 9, HOUR).await;
    postpone(&topic, 3, MOMENT).await;
    topic.publish("late").delay(HOUR).await.unwrap();
    let status = topic.describe().await.unwrap();
    assert_eq!(status.partitions[0].next, 1_536);

    // Wait for the timers of the short retry delays to fire, which fills the return queue with their messages.
    until(async || client.scan_prefix("topics/hooks/{hooks/0}q/").await.unwrap().len() == 256).await;
    let status = topic.describe().await.unwrap();
    assert_eq!((status.messages(), status.groups()[0].pending), (1_536, 1_536));
    assert_eq!(topic.purge().await.unwrap(), 1_537);

    let keys = client.scan_prefix("topics/hooks/{hooks/0}").await.unwrap();
    assert_eq!(keys.iter().filter(|entry| !entry.key.ends_with(b"clock")).count(), 3, "{keys:?}");
    topic.publish("up").await.unwrap();
    assert_eq!(delivery(&mut consumer(&topic, "g").await).await.value, "up");
}

async fn dead_messages_have_reasons_and_are_managed_individually(client: &Client) {
    let options = TopicOptions::queue().groups(["g"]).max_attempts(2).backoff(MOMENT, MOMENT).ordered();
    let topic = create(client, "tended", options.clone()).await;
    assert_eq!(topic.describe().await.unwrap().options, options);
    topic.publish_batch(["fails", "is garbage", "crashes"]).await.unwrap();

    let mut consumer = consumer(&topic, "g").await;
    for attempts in [1, 2] {
        let job = delivery(&mut consumer).await;
        assert_eq!((job.offset, job.attempts), (0, attempts));
        job.fail(format!("attempt {attempts}")).await.unwrap();
    }
    delivery(&mut consumer).await.fail(Nack::new("no JSON").dead()).await.unwrap();
    for _ in 0..2 {
        delivery(&mut consumer).await.extend(MOMENT).await.unwrap();
    }

    // Even though no consumer claims any more, the dead-letter listing must include the message whose last attempt
    // timed out.
    let group = topic.group("g");
    let reasons = until(async || {
        let mut dead = group.dead().await.unwrap();
        let mut reasons = Vec::new();
        while let Some(message) = dead.next().await {
            reasons.push(message.unwrap().reason.unwrap_or_default());
        }
        Some(reasons).filter(|reasons| reasons.len() == 3).ok_or("the last attempt lasts")
    });
    assert_eq!(reasons.await, ["attempt 2", "no JSON", ""]);
    assert_eq!([group.discard_message(0, 1).await.unwrap(), group.discard_message(0, 1).await.unwrap()], [true, false]);
    assert!(group.retry_message(0, 2).await.unwrap());
    assert_eq!(delivery(&mut consumer).await.value, "crashes");
}

async fn readers_begin_at_an_offset_or_a_time(client: &Client) {
    let topic = create(client, "log", TopicOptions::default()).await;
    let mut subscriber = topic.subscribe().await.unwrap();
    let mut times = Vec::new();
    for _ in 0..5 {
        until(async || times.last().is_none_or(|last| SystemTime::now() > *last + MOMENT)).await;
        topic.publish("entry").await.unwrap();
        times.push(message(&mut subscriber).await.time.unwrap());
    }
    for (offset, time) in (0..).zip(&times) {
        for start in [Start::Offset(offset), Start::Time(*time)] {
            assert_eq!(message(&mut topic.subscribe().from(start).await.unwrap()).await.offset, offset);
        }
    }

    let mut consumer = consumer(&topic, "g").await;
    for _ in 0..5 {
        delivery(&mut consumer).await.ack().await.unwrap();
    }
    assert_eq!(topic.group("g").rewind(Start::Time(times[3])).await.unwrap(), 2);
    assert_eq!(delivery(&mut consumer).await.offset, 3);
}

async fn a_dropped_consumer_costs_its_unread_messages_no_attempt(client: &Client) {
    let topic = create(client, "dropped", TopicOptions::queue().max_attempts(1)).await;
    topic.publish_batch(["a", "b", "c"]).await.unwrap();
    for offset in 0..3 {
        let mut consumer = topic.consume("g").visibility(HOUR).batch(3).await.unwrap();
        let job = delivery(&mut consumer).await;
        assert_eq!((job.offset, job.attempts), (offset, 1));
        if offset == 1 {
            consumer.close().await.unwrap();
        }
    }
}

async fn no_error_advises_to_delete_a_topic_that_is_in_order(client: &Client) {
    let mails = create(client, "mails", TopicOptions::queue()).await;
    let orders = create(client, "orders", TopicOptions::queue().group("g")).await;
    mails.publish("job").await.unwrap();
    let id = delivery(&mut consumer(&mails, "g").await).await.id();
    let error = orders.group("g").settle([id], Verdict::Done).await.unwrap_err().to_string();
    assert!(error.contains("belongs to another topic"), "{error}");
    assert!(!error.contains("delete it"), "{error}");
}

async fn all(client: &Client) {
    Box::pin(a_delayed_message_comes_after_later_ones(client)).await;
    Box::pin(an_id_stores_once_in_any_number_of_partitions(client)).await;
    Box::pin(a_publish_without_a_key_passes_over_full_partitions(client)).await;
    Box::pin(postponed_messages_stop_nothing_and_a_purge_finds_them_all(client)).await;
    Box::pin(dead_messages_have_reasons_and_are_managed_individually(client)).await;
    Box::pin(readers_begin_at_an_offset_or_a_time(client)).await;
    Box::pin(a_dropped_consumer_costs_its_unread_messages_no_attempt(client)).await;
    Box::pin(no_error_advises_to_delete_a_topic_that_is_in_order(client)).await;
}

#[tokio::test]
async fn queues_keep_moving_in_memory() {
    all(&MemoryKv::new().client()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn queues_keep_moving_on_a_cluster() {
    let (_cluster, client) = cluster().await;
    until(async || client.admin().layout().await.unwrap().level == Level::NEWEST.0).await;
    all(&client).await;
}

#[tokio::test(start_paused = true)]
async fn a_consumer_hands_out_no_delivery_that_another_one_has_taken() {
    let topic = create(&MemoryKv::new().client(), "slow", TopicOptions::queue()).await;
    topic.publish_batch(["a", "b", "c"]).await.unwrap();
    let mut slow = topic.consume("g").visibility(HOUR).batch(3).await.unwrap();
    delivery(&mut slow).await.ack().await.unwrap();

    tokio::time::sleep(HOUR).await;
    let mut other = consumer(&topic, "g").await;
    assert_eq!(delivery(&mut other).await.value, "b");
    assert_eq!(delivery(&mut slow).await.value, "c");
    assert!(topic.consume("g").claim(Duration::ZERO).await.unwrap().is_empty(), "its time is extended");
}
