//! Tests topics, and increments in transactions. Each scenario runs against both the in-memory store and a real
//! cluster.

use std::assert_matches;
use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU32, Ordering},
};

use futures_util::{TryStreamExt, future::try_join_all};
use kv_client::{
    ErrorKind, KeyEntry, Outcome, Transaction,
    testing::Failure,
    topics::{
        Consumer, Delivery, Message, Position, Received, Start, Subscriber, Topic, TopicOptions, Verdict, WhenFull,
    },
};
use kv_server::testing::until;

use super::*;

pub(super) const MOMENT: Duration = Duration::from_millis(1);
pub(super) const HOUR: Duration = Duration::from_hours(1);

pub(super) async fn create(client: &Client, name: &str, options: TopicOptions) -> Topic {
    client.topic(name).create(options).await.unwrap();
    client.topic(name)
}

pub(super) async fn consumer(topic: &Topic, group: &str) -> Consumer {
    topic.consume(group).visibility(HOUR).await.unwrap()
}

pub(super) async fn delivery(consumer: &mut Consumer) -> Delivery {
    with_timeout(consumer.next()).await.unwrap().unwrap()
}

pub(super) async fn message(subscriber: &mut Subscriber) -> Message {
    match with_timeout(subscriber.next()).await {
        Some(Ok(Received::Message(message))) => message,
        other => panic!("{other:?}"),
    }
}

pub(super) async fn depth(topic: &Topic) -> u64 {
    topic.describe().await.unwrap().messages()
}

async fn value(client: &Client, key: &str) -> String {
    client.get(key).await.unwrap().map_or("-".to_owned(), |entry| text(&entry.value))
}

#[track_caller]
pub(super) fn assert_refused<T: std::fmt::Debug>(result: kv_client::Result<T>, kind: ErrorKind, words: &str) {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (kind, Outcome::NotApplied), "{error:?}");
    assert!(error.to_string().contains(words), "{error:?}");
}

async fn subscribers_get_each_message_once_and_in_order(client: &Client) {
    let topic = create(client, "news", TopicOptions::default().partitions(4)).await;
    topic.publish("early").await.unwrap();
    let mut subscriber = topic.subscribe().await.unwrap();

    let publishing = async {
        for number in 0..30 {
            topic.publish(number.to_string()).key((number % 3).to_string()).await.unwrap();
        }
    };
    let reading = async {
        let mut next = [0, 1, 2];
        for read in 0..30 {
            let message = message(&mut subscriber).await;
            let expected = &mut next[text(&message.key.unwrap()).parse::<usize>().unwrap()];
            assert_eq!(message.value, std::mem::replace(expected, *expected + 3).to_string());
            if read % 7 == 0 {
                subscriber = topic
                    .subscribe()
                    .from(subscriber.position().to_string().parse::<Position>().unwrap())
                    .await
                    .unwrap();
            }
        }
    };
    tokio::join!(publishing, reading);

    let unkeyed = try_join_all((0..4).map(|_| topic.publish("").into_future())).await.unwrap();
    assert_eq!(unkeyed.iter().map(|published| published.partition).collect::<BTreeSet<_>>().len(), 4);
}

async fn limits_refuse_or_drop(client: &Client) {
    let queue = create(client, "full", TopicOptions::queue().max_messages(2).group("quick").group("slow")).await;
    queue.publish_batch(["a", "b"]).await.unwrap();
    delivery(&mut consumer(&queue, "quick").await).await.ack().await.unwrap();
    assert_refused(queue.publish("c").await, ErrorKind::Full, "slowest group is slow, with 2 waiting");
    assert_refused(queue.publish_batch(["c"; 3]).await, ErrorKind::Invalid, "lower limits");
    assert!(queue.group("slow").remove().await.unwrap());
    assert_eq!(queue.publish("c").await.unwrap().offset, 2);

    let ring = create(client, "ring", TopicOptions::default()).await;
    try_join_all((0..3).map(|_| ring.publish_batch(["old"; 100]).into_future())).await.unwrap();
    ring.configure(&TopicOptions::default().max_messages(1).when_full(WhenFull::DropOldest)).await.unwrap();
    ring.publish("new").await.unwrap();
    let mut subscriber = ring.subscribe().from(Start::Oldest).await.unwrap();
    assert_eq!(subscriber.next().await.unwrap().unwrap(), Received::Dropped { partition: 0, count: 300 });
    assert_eq!(message(&mut subscriber).await.value, "new");

    let brief = create(client, "brief", TopicOptions::default().max_messages(1).max_age(MOMENT)).await;
    brief.publish("first").await.unwrap();
    until(async || depth(&brief).await == 0).await;
    brief.publish("second").await.unwrap();
}

async fn a_message_comes_again_until_it_is_dead(client: &Client) {
    let topic = create(client, "poison", TopicOptions::queue().max_attempts(2)).await;
    let group = topic.group("g");
    let mut consumer = consumer(&topic, "g").await;
    let (first, _) = tokio::join!(delivery(&mut consumer), async { topic.publish("bad").await.unwrap() });
    assert!(topic.consume("g").claim(Duration::ZERO).await.unwrap().is_empty());
    first.extend(MOMENT).await.unwrap();
    let second = delivery(&mut consumer).await;
    assert_eq!((second.offset, second.attempts()), (0, 2));
    assert_refused(first.ack().await, ErrorKind::Conflict, "taken it back");
    let ids = [first.id(), second.id().to_string().parse().unwrap()];
    assert_eq!(group.settle(ids, Verdict::RetryAfter(HOUR)).await.unwrap(), [first.id()]);
    assert_eq!(group.dead().await.unwrap().try_collect::<Vec<_>>().await.unwrap(), [(*first).clone()]);
    assert_eq!(group.retry_dead().await.unwrap(), 1);
    for _ in 0..2 {
        delivery(&mut consumer).await.retry_after(Duration::ZERO).await.unwrap();
    }
    assert_eq!((depth(&topic).await, group.discard_dead().await.unwrap(), depth(&topic).await), (1, 1, 0));
}

async fn a_transaction_publishes_or_acknowledges_with_its_writes(client: &Client) {
    let topic = create(client, "outbox", TopicOptions::queue().max_messages(2)).await;
    let writing = |value| (0..8).fold(Transaction::new(), |all, key| all.put(format!("order/{key}"), value));

    assert_refused(
        client.transact(writing("no").publish(&topic, "no").require_absent("topics/outbox/settings")).await,
        ErrorKind::Conflict,
        "requirement",
    );
    let committed = client.transact(writing("placed").publish(&topic, "a").publish(&topic, "b")).await.unwrap();
    assert_eq!(committed.published.unwrap().offset, 0);
    assert_refused(client.transact(writing("no").publish(&topic, "c")).await, ErrorKind::Full, "no group");

    let slow = topic.consume("g").visibility(MOMENT).claim(TIMEOUT).await.unwrap().remove(0);
    let mut consumer = consumer(&topic, "g").await;
    let both = [delivery(&mut consumer).await, delivery(&mut consumer).await];
    let late = client.transaction(async |txn| {
        txn.put("order/0", "no");
        txn.ack(&slow);
        Ok(())
    });
    assert_refused(late.await, ErrorKind::Conflict, "taken it back");

    assert_refused(
        client.transact(writing("no").ack(&both[0]).publish(&topic, "no")).await,
        ErrorKind::Invalid,
        "one partition",
    );
    assert!(client.scan_prefix("order/").await.unwrap().iter().all(|order| order.value == "placed"));

    client.transact(writing("done").ack(&both[0]).ack(&both[1])).await.unwrap();
    assert_eq!((value(client, "order/7").await.as_str(), depth(&topic).await), ("done", 0));
}

async fn increments_commit_with_their_transaction(client: &Client) {
    client.put("total/0", "0").ttl(HOUR).await.unwrap();
    let mut watching = client.watch_prefix("total/0").await.unwrap();
    let runs = &AtomicU32::new(0);

    let add = |order: i64| {
        client.transaction(move |txn| async move {
            runs.fetch_add(1, Ordering::Relaxed);
            txn.put(format!("sale/{order}"), "");
            txn.increment("total/0", order);
            Ok(())
        })
    };
    try_join_all((1..=20).map(|order| add(order).into_future())).await.unwrap();
    assert_eq!((value(client, "total/0").await.as_str(), runs.load(Ordering::Relaxed)), ("210", 20));

    // If both land in the same Raft entry, the renewal has the same revision as the increment. It must not count as a
    // change.
    tokio::try_join!(client.transact(Transaction::new().increment("total/0", 0)), client.renew("total/0", HOUR))
        .unwrap();

    let all = (0..8).rev().fold(Transaction::new(), |all, key| all.increment(format!("total/{key}"), 1));
    for key in 0..8 {
        assert_refused(
            client.transact(all.clone().increment(format!("sale/{}", key + 1), 1)).await,
            ErrorKind::Invalid,
            "no counter",
        );
    }

    let revisions = client.transact(all).await.unwrap().revisions;
    while put(&mut watching).await.value != "211" {}
    let totals = client.scan_prefix("total/").reverse().await.unwrap();
    assert_eq!(Vec::from_iter(totals.iter().map(|total| total.revision)), revisions);
    assert!(totals[..7].iter().all(|total| total.value == "1"));
    assert_eq!(totals[7].value, "211");
    assert!(totals[7].ttl.is_some());

    let own = client.transaction(async |txn| {
        txn.increment("total/1", 2);
        txn.increment("total/1", 3);
        txn.put("total/2", "10");
        txn.increment("total/2", 1);
        txn.get("total/1").await
    });
    assert_eq!(
        [text(&own.await.unwrap().unwrap().value), value(client, "total/1").await, value(client, "total/2").await],
        ["6", "6", "11"]
    );
}

async fn a_deleted_topic_ends_its_readers_and_leaves_nothing(client: &Client) {
    let topic = create(client, "gone", TopicOptions::queue().partitions(2)).await;
    let mut consumer = consumer(&topic, "g").await;
    let mut subscriber = topic.subscribe().await.unwrap();
    let publisher = client.topic("gone");
    try_join_all((0..4).map(|_| publisher.publish_batch(["m"; 100]).into_future())).await.unwrap();
    let held = delivery(&mut consumer).await;
    assert!(client.topics().await.unwrap().contains(&"gone".to_owned()));
    topic.delete().await.unwrap();
    assert_eq!(client.scan_prefix("topics/gone/").await.unwrap(), []);
    topic.create(TopicOptions::default()).await.unwrap();
    assert_eq!(publisher.publish("anew").await.unwrap().offset, 0);
    assert_refused(held.ack().await, ErrorKind::NotFound, "was deleted");
    assert_refused(with_timeout(consumer.next()).await.unwrap(), ErrorKind::NotFound, "was deleted");
    assert_refused(with_timeout(subscriber.next()).await.unwrap(), ErrorKind::NotFound, "was deleted");
    assert!(consumer.next().await.is_none());
    assert!(subscriber.next().await.is_none());
    assert_refused(topic.subscribe().from(subscriber.position().clone()).await, ErrorKind::HistoryLost, "created anew");
}

async fn a_restored_topic_voids_deliveries_and_positions(client: &Client) {
    let topic = create(client, "copy", TopicOptions::queue()).await;
    topic.publish("kept").await.unwrap();
    let held = delivery(&mut consumer(&topic, "g").await).await;
    let mut subscriber = topic.subscribe().await.unwrap();
    let backup = client.scan_prefix("topics/copy/").await.unwrap();
    topic.publish("lost").await.unwrap();
    message(&mut subscriber).await;
    roll_back(client, backup).await;
    topic.publish_batch(["other", "next"]).await.unwrap();
    assert_refused(with_timeout(subscriber.next()).await.unwrap(), ErrorKind::HistoryLost, "restored");
    assert_refused(held.ack().await, ErrorKind::Conflict, "taken it back");
    assert_eq!(delivery(&mut consumer(&topic, "g").await).await.value, "kept");
}

async fn a_position_behind_deleted_messages_detects_reused_offsets(client: &Client) {
    let topic = create(client, "reused", TopicOptions::default()).await;
    let backup = client.scan_prefix("topics/reused/").await.unwrap();
    topic.publish_batch(["lost"; 2]).await.unwrap();
    topic.purge().await.unwrap();
    let mut running = topic.subscribe().from(Start::Oldest).await.unwrap();
    assert_eq!(running.next().await.unwrap().unwrap(), Received::Dropped { partition: 0, count: 2 });
    let saved = topic.subscribe().await.unwrap().position().clone();

    topic.publish("next").await.unwrap();
    assert_eq!(message(&mut topic.subscribe().from(saved.clone()).await.unwrap()).await.value, "next");

    roll_back(client, backup).await;
    topic.publish_batch(["new"; 3]).await.unwrap();
    assert_refused(topic.subscribe().from(saved).await, ErrorKind::HistoryLost, "recovered");
    assert_refused(with_timeout(running.next()).await.unwrap(), ErrorKind::HistoryLost, "recovered");
    topic.delete().await.unwrap();
}

/// Overwrites a topic's records with earlier ones. Like a recovery from copies, this keeps the topic's id.
async fn roll_back(client: &Client, backup: Vec<KeyEntry>) {
    let client = client.with_record_access();
    try_join_all(backup.into_iter().map(|entry| client.put(entry.key, entry.value).into_future())).await.unwrap();
}

async fn a_queue_with_groups_refuses_other_groups(client: &Client) {
    let queue = create(client, "typo", TopicOptions::queue().partitions(4)).await;
    queue.publish("job").await.unwrap();
    try_join_all((0..4).map(|_| queue.consume("workers").claims())).await.unwrap();

    let advice = "only workers; correct the name, or add a group that also receives every job with `kv topic add-group";
    assert_refused(queue.consume("worker").claim(Duration::ZERO).await, ErrorKind::NotFound, advice);
    assert_refused(queue.consume("worker").work(async |_| Ok(())).await, ErrorKind::NotFound, advice);
    assert_eq!(queue.describe().await.unwrap().options.groups, ["workers"]);

    assert!(queue.group("added").add().await.unwrap());
    assert!(!queue.create_if_absent(TopicOptions::queue().group("declared")).await.unwrap());
    for group in ["workers", "added", "declared"] {
        assert_eq!(delivery(&mut consumer(&queue, group).await).await.value, "job");
    }

    queue.configure(&TopicOptions::default()).await.unwrap();
    assert_eq!(delivery(&mut consumer(&queue, "any").await).await.value, "job", "only a queue refuses groups");
    queue.delete().await.unwrap();
}

async fn the_maximum_age_of_stored_messages_does_not_change(client: &Client) {
    let options = TopicOptions::default().partitions(2).max_age(2 * HOUR);
    let topic = create(client, "aged", options.clone().max_age(HOUR)).await;
    topic.configure(&options).await.unwrap();

    topic.publish("job").await.unwrap();
    for max_age in [Some(HOUR), Some(3 * HOUR), None] {
        let mut changed = options.clone().max_attempts(3).dedup_window(HOUR);
        changed.max_age = max_age;
        assert_refused(topic.configure(&changed).await, ErrorKind::Invalid, "configure_for_new_messages");
    }
    assert_eq!(topic.describe().await.unwrap().options, options);

    let raised = options.max_age(3 * HOUR);
    topic.configure_for_new_messages(&raised).await.unwrap();
    assert_eq!(topic.describe().await.unwrap().options, raised);
    topic.configure(&raised.max_attempts(3)).await.unwrap();
    topic.delete().await.unwrap();
}

async fn mistakes_are_refused_with_their_cause(client: &Client) {
    let topic = client.topic("odd");
    assert_refused(topic.publish("m").await, ErrorKind::NotFound, "there is no topic odd");
    assert_refused(topic.consume("g").await, ErrorKind::NotFound, "there is no topic odd");
    assert_refused(client.topic("a/b").publish("m").await, ErrorKind::Invalid, "no name");
    assert_refused(topic.create(TopicOptions::default().partitions(65)).await, ErrorKind::Invalid, "1 to 64");
    client.put("topics/taken/note", "").await.unwrap();
    assert_refused(client.topic("taken").create(TopicOptions::default()).await, ErrorKind::Invalid, "in the way");
    topic.create(TopicOptions::queue()).await.unwrap();
    assert!(!topic.create_if_absent(TopicOptions::default()).await.unwrap());
    assert_refused(topic.publish(vec![0; 1 << 20]).await, ErrorKind::Invalid, "the limit is 1 MiB");
    assert_refused(topic.publish_batch(["m"; 129]).await, ErrorKind::Invalid, "at most 128");
    assert_refused(topic.group("none").retry_dead().await, ErrorKind::NotFound, "no such group");
    topic.publish_batch([vec![], vec![1; (1 << 20) - 16]]).await.unwrap();
    let forger = client.with_record_access();
    forger.delete("topics/odd/{odd/0}m/00000000000000000000").await.unwrap();
    assert_eq!((delivery(&mut consumer(&topic, "g").await).await.offset, depth(&topic).await), (1, 1));
    topic.publish_batch(["first", "second"]).await.unwrap();
    for value in ["first", "second"] {
        let claimed = topic.consume("g").visibility(HOUR).batch(2).max_bytes(1).claim(TIMEOUT).await.unwrap();
        assert_matches!(&claimed[..], [one] if one.value == value && one.attempts() == 1, "{claimed:?}");
    }
    forger.put("topics/odd/{odd/0}head", "mine").await.unwrap();
    assert_refused(topic.publish("m").await, ErrorKind::Invalid, "is corrupt");
    topic.delete().await.unwrap();

    topic.create(TopicOptions::default().partitions(2)).await.unwrap();
    let foreign = client.get("topics/news/{news/0}head").await.unwrap().unwrap();
    forger.put("topics/odd/{odd/1}head", foreign.value).await.unwrap();
    for in_part in [topic.configure(&TopicOptions::queue()).await, topic.delete().await] {
        assert_eq!(in_part.unwrap_err().outcome(), Outcome::Unknown);
    }
    assert_refused(topic.create_if_absent(TopicOptions::default()).await, ErrorKind::NotFound, "delete it again");
    client.delete_prefix("topics/odd/").await.unwrap();
}

async fn all(client: &Client) {
    Box::pin(subscribers_get_each_message_once_and_in_order(client)).await;
    Box::pin(limits_refuse_or_drop(client)).await;
    Box::pin(a_message_comes_again_until_it_is_dead(client)).await;
    Box::pin(a_transaction_publishes_or_acknowledges_with_its_writes(client)).await;
    Box::pin(increments_commit_with_their_transaction(client)).await;
    Box::pin(a_deleted_topic_ends_its_readers_and_leaves_nothing(client)).await;
    Box::pin(a_restored_topic_voids_deliveries_and_positions(client)).await;
    Box::pin(a_position_behind_deleted_messages_detects_reused_offsets(client)).await;
    Box::pin(a_queue_with_groups_refuses_other_groups(client)).await;
    Box::pin(the_maximum_age_of_stored_messages_does_not_change(client)).await;
    Box::pin(mistakes_are_refused_with_their_cause(client)).await;
    assert_eq!(client.topics().await.unwrap(), ["brief", "copy", "full", "gone", "news", "outbox", "poison", "ring"]);
}

#[tokio::test]
async fn topics_work_in_memory() {
    all(&MemoryKv::new().client()).await;
}

#[tokio::test]
async fn topics_work_on_a_cluster() {
    let (_cluster, client) = cluster().await;
    all(&client).await;
}

#[tokio::test]
async fn a_claim_whose_response_is_lost_is_redelivered_after_its_timeout() {
    let kv = MemoryKv::new();
    let topic = create(&kv.client(), "jobs", TopicOptions::queue()).await;
    let mut consumer = consumer(&topic, "g").await;
    topic.publish("job").await.unwrap();
    kv.fail(Failure::new(ErrorKind::Timeout).transactions().after_the_fact());
    assert_eq!(consumer.next().await.unwrap().unwrap_err().kind(), ErrorKind::Timeout);
    kv.advance(HOUR);
    assert_eq!(delivery(&mut consumer).await.attempts(), 2);
}

#[tokio::test]
async fn waiting_readers_outlive_each_node() {
    let (mut cluster, client) = cluster().await;
    let topic = create(&client, "jobs", TopicOptions::default()).await;
    let mut consumer = consumer(&topic, "g").await;
    let mut subscriber = topic.subscribe().await.unwrap();
    for node in 1..=3 {
        cluster.kill(node).unwrap();
        let offset = topic.publish("job").await.unwrap().offset;
        let job = delivery(&mut consumer).await;
        assert_eq!([offset, job.offset, message(&mut subscriber).await.offset], [node - 1; 3]);
        cluster.restart(node).unwrap();
        job.ack().await.unwrap();
    }
}
