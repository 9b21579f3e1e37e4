//! Tests that admin calls on a topic terminate, no matter what records a publisher has written under `topics/`.

use kv_client::{
    Client, ErrorKind,
    testing::MemoryKv,
    topics::{Topic, TopicOptions},
};
use kv_core::{
    codec::put_varint,
    topic::{Extra, Head, ReturnQueue},
    types::{Entry, Value},
};

const HEAD: &str = "topics/t/{t/0}head";
/// The item count claimed by a maliciously crafted topic record. It exceeds the limit on how many items one admin call
/// processes. It is still small enough for the test to terminate if that limit is broken.
const MANY: u64 = 70_000;

async fn start() -> (Client, Topic, Head) {
    let client = MemoryKv::new().client().with_record_access();
    let topic = client.topic("t");
    topic.create(TopicOptions::default()).await.unwrap();

    let entry = client.get(HEAD).await.unwrap().unwrap();
    let head = Head::decode(Entry { revision: entry.revision, value: Value::new(entry.value).unwrap() }).unwrap();
    (client, topic, head)
}

#[tokio::test]
async fn a_change_ends_although_the_extra_record_lists_endless_retries() {
    let (client, topic, head) = start().await;
    let retired = vec![ReturnQueue { group_id: 1, positions: 0..MANY }];
    let extra = Extra { topic_id: head.topic_id, retired, ..Extra::default() };
    client.put("topics/t/{t/0}extra", extra.encode()).await.unwrap();
    client.put(HEAD, Head { needs_sweep: true, ..head }.encode()).await.unwrap();

    assert_eq!(topic.configure(&TopicOptions::default()).await.unwrap_err().kind(), ErrorKind::Invalid);
    topic.delete().await.unwrap();
}

#[tokio::test]
async fn a_purge_ends_although_the_head_lists_endless_messages_and_the_next_continues() {
    let (client, topic, head) = start().await;

    // The encoded record ends with its offset ranges and its groups, both of which are empty.
    let mut record = Head { next: MANY, ..head }.encode();
    record.truncate(record.len() - 2);
    [1, 0, MANY - 1, 0].into_iter().for_each(|number| put_varint(&mut record, number));
    client.put(HEAD, record).await.unwrap();

    assert_eq!(topic.purge().await.unwrap_err().kind(), ErrorKind::Invalid);
    topic.purge().await.unwrap();
}

#[tokio::test]
async fn a_purge_of_as_many_real_messages_succeeds() {
    let (_, topic, _) = start().await;
    for _ in 0..MANY / 100 {
        topic.publish_batch(["m"; 100]).await.unwrap();
    }
    assert_eq!(topic.purge().await.unwrap(), MANY);
}
