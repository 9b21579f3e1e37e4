//! Benchmarks the overhead of pending delayed messages and retries, and how promptly their timers fire. Valkey has
//! neither feature.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use kv_client::{
    Client,
    topics::{BATCH_MAX, Delivery, Topic, TopicOptions, Verdict},
};

use super::{BATCH, Queue, ROUND, Result, cost, median, take, value};
use crate::systems::System;

const DAY: Duration = Duration::from_hours(24);
/// Number of concurrent tasks that fill a topic with messages. Each task uses maximum-size batches, so the number must
/// be low enough to stay below the limit on unacknowledged deliveries.
const FILLERS: usize = 4;
const SINGLE_SAMPLES: usize = 50;

/// Runs the timer benchmarks with `count` pending delayed messages or retries, and prints the results.
pub(super) async fn run(kv: &System, client: &Client, count: u64, repeat: u32) -> Result<()> {
    let count = count.next_multiple_of(BATCH_MAX as u64);
    let create = async |name: &str| {
        let topic = client.topic(name);
        topic.create(TopicOptions::queue().group("g")).await.map(|()| topic)
    };

    let topics = [create("nothing").await?, create("delays").await?, create("retries").await?];
    publish_delayed(&topics[1], count, Instant::now() + DAY).await?;
    postpone(&topics[2], count).await?;

    // Alternate between the topics, so that the nodes' background work affects them all equally.
    let mut runs = [(); 3].map(|()| Vec::new());
    for _ in 0..repeat {
        for (topic, runs) in topics.iter().zip(&mut runs) {
            let queue = Queue::Kv(topic.clone());
            let publish = cost(kv, queue.publish(2 * ROUND, 1)).await? / 2.0;
            runs.push([publish, cost(kv, queue.settle(ROUND, 1)).await?, cost(kv, queue.settle(ROUND, BATCH)).await?]);
        }
    }

    println!(
        "\n| µs of server CPU beside {count} waiting | publish | settle | settle by {BATCH} | bytes of the head |"
    );
    println!("|{}", "---|".repeat(5));
    for (topic, runs) in topics.iter().zip(runs) {
        let [publish, settle, batched] = [0, 1, 2].map(|at| median(runs.iter().map(|costs| costs[at]).collect()));
        let head =
            client.get(format!("topics/{0}/{{{0}/0}}head", topic.name())).await?.ok_or("the topic has no head")?;
        println!("| {} | {publish:.1} | {settle:.1} | {batched:.1} | {} |", topic.name(), head.value.len());
    }

    let late = lateness(&create("single").await?).await?;
    let latest = late.iter().copied().fold(0.0, f64::max);
    println!("\na single delayed message comes {:.0} ms late (p50), and at most {latest:.0} ms", median(late));
    println!(
        "{count} timers that are due at once fire at {:.0} a second",
        burst(&create("burst").await?, count).await?
    );
    Ok(())
}

/// Publishes `count` delayed messages that all become due at the time `due`.
async fn publish_delayed(topic: &Topic, count: u64, due: Instant) -> Result<()> {
    let left = &Cell::new(count);
    let callers = (0..FILLERS).map(|_| async move {
        while take(left, BATCH_MAX as u64) > 0 {
            let delay = due.checked_duration_since(Instant::now()).ok_or("the timers are due before all are set")?;
            topic.publish_batch((0..BATCH_MAX).map(|_| value())).delay(delay).await?;
        }
        Ok(())
    });
    try_join_all(callers).await.map(drop)
}

/// Publishes `2 * count` messages, schedules every other message for a retry in one day, and acknowledges the rest.
/// This leaves `count` pending messages at non-contiguous offsets.
async fn postpone(topic: &Topic, count: u64) -> Result<()> {
    let left = &Cell::new(2 * count);
    let callers = (0..FILLERS).map(|_| async move {
        let group = topic.group("g");
        let mut consumer = topic.consume("g").batch(BATCH_MAX).await?;
        while take(left, BATCH_MAX as u64) > 0 {
            topic.publish_batch((0..BATCH_MAX).map(|_| value())).await?;
            let deliveries = consumer.next_batch().await.ok_or("the consumer has ended")??;
            let ids = |first| deliveries.iter().skip(first).step_by(2).map(Delivery::id).collect::<Vec<_>>();
            group.settle(ids(0), Verdict::RetryAfter(DAY)).await?;
            group.settle(ids(1), Verdict::Done).await?;
        }
        Ok(())
    });
    try_join_all(callers).await.map(drop)
}

/// Publishes delayed messages one at a time, and returns how late each one reached a waiting consumer, in milliseconds.
async fn lateness(topic: &Topic) -> Result<Vec<f64>> {
    let mut consumer = topic.consume("g").await?;
    let mut samples = Vec::new();
    for _ in 0..SINGLE_SAMPLES {
        let delay = Duration::from_millis(fastrand::u64(100..200));
        let due = Instant::now() + delay;
        topic.publish(value()).delay(delay).await?;
        let delivery = consumer.next().await.ok_or("the consumer has ended")??;
        samples.push(due.elapsed().as_secs_f64() * 1e3);
        delivery.ack().await?;
    }
    Ok(samples)
}

/// Publishes `count` delayed messages that are all due at the same time, and returns how many of them become available
/// per second.
async fn burst(topic: &Topic, count: u64) -> Result<f64> {
    let due = Instant::now() + Duration::from_secs(5 + count / 25_000);
    publish_delayed(topic, count, due).await?;
    tokio::time::sleep_until(due.into()).await;
    while topic.describe().await?.delayed() > 0 {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(count as f64 / due.elapsed().as_secs_f64())
}
