//! `peers --topics`: compares a single-partition kv queue with a Valkey (Redis) stream that fsyncs every write and
//! waits for one replica.
//!
//! The two systems are measured alternately at each backlog size. A round publishes messages and then acknowledges the
//! same number, so the backlog stays constant. Valkey deletes each acknowledged message, as the kv queue does. It waits
//! for its replica after `XADD` and `XACK`, but not after a read.

mod timers;

use std::{
    cell::Cell,
    error::Error,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kv_bench::kind::Kind;
use kv_client::{
    Client,
    topics::{Delivery, Topic, TopicOptions, Verdict},
};
use kv_tests::harness::usage::cpu;
use redis::{Pipeline, aio::MultiplexedConnection};

use crate::{
    options::Args,
    systems::{self, System},
};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
/// The reply to `XREADGROUP`: a list of stream names, each with the ids and fields of its entries.
type Streams = Vec<(String, Vec<(String, Vec<Vec<u8>>)>)>;

const VALUE_BYTES: usize = 128;
const PUBLISHERS: usize = 64;
const CONSUMERS: usize = 48;
/// Number of messages or puts in one measured round.
const ROUND: u64 = 19_200;
const BATCH: u64 = 16;
const LATENCY_SAMPLES: usize = 500;

/// Generates a message payload or value of random bytes, so that no layer can compress it.
fn value() -> Bytes {
    let mut bytes = vec![0; VALUE_BYTES];
    fastrand::fill(&mut bytes);
    bytes.into()
}

/// The queue being benchmarked: either a kv topic or a Valkey stream.
enum Queue {
    Kv(Topic),
    /// A Valkey stream, with one connection per client task because `WAIT` blocks the whole connection.
    Redis(Vec<MultiplexedConnection>),
}

impl Queue {
    /// Publishes `count` messages from concurrent tasks, with `batch` messages per request.
    async fn publish(&self, count: u64, batch: u64) -> Result<()> {
        let left = &Cell::new(count);
        let callers = (0..PUBLISHERS).map(|caller| async move {
            while let count @ 1.. = take(left, batch) {
                match self {
                    Self::Kv(topic) => _ = topic.publish_batch((0..count).map(|_| value())).await?,
                    Self::Redis(connections) => {
                        let mut adds = redis::pipe();
                        for _ in 0..count {
                            adds.cmd("XADD").arg(&["bench", "*", "v"]).arg(&value()[..]).ignore();
                        }
                        replicated(&mut adds, &connections[caller]).await?;
                    }
                }
            }
            Ok(())
        });
        try_join_all(callers).await.map(drop)
    }

    /// Consumes and acknowledges `count` messages. Each consumer fetches `batch` messages at a time.
    async fn settle(&self, count: u64, batch: u64) -> Result<()> {
        let left = &Cell::new(count);
        let callers = (0..CONSUMERS).map(|caller| async move {
            match self {
                Self::Kv(topic) => {
                    let group = topic.group("g");
                    let mut consumer = topic.consume("g").batch(batch as usize).await?;
                    while take(left, batch) > 0 {
                        let deliveries = consumer.next_batch().await.ok_or("the consumer has ended")??;
                        let late = group.settle(deliveries.iter().map(Delivery::id), Verdict::Done).await?;
                        check_settled(deliveries.len() - late.len(), batch)?;
                    }
                }
                Self::Redis(connections) => {
                    let mut read = redis::cmd("XREADGROUP");
                    read.arg(&["GROUP", "g"]).arg(caller).arg("COUNT").arg(batch).arg(&["STREAMS", "bench", ">"]);
                    while take(left, batch) > 0 {
                        let streams: Streams = read.query_async(&mut connections[caller].clone()).await?;
                        let ids: Vec<_> =
                            streams.into_iter().flat_map(|(_, entries)| entries).map(|(id, _)| id).collect();

                        let mut acks = redis::pipe();
                        acks.cmd("XACK")
                            .arg(&["bench", "g"])
                            .arg(&ids)
                            .ignore()
                            .cmd("XDEL")
                            .arg("bench")
                            .arg(&ids)
                            .ignore();
                        replicated(&mut acks, &connections[caller]).await?;
                        check_settled(ids.len(), batch)?;
                    }
                }
            }
            Ok(())
        });

        try_join_all(callers).await.map(drop)
    }
}

fn take(left: &Cell<u64>, count: u64) -> u64 {
    left.replace(left.get().saturating_sub(count)).min(count)
}

fn check_settled(settled: usize, batch: u64) -> Result<()> {
    if settled as u64 == batch { Ok(()) } else { Err(format!("{settled} of {batch} messages were settled").into()) }
}

async fn replicated(commands: &mut Pipeline, connection: &MultiplexedConnection) -> Result<()> {
    let (replicas,): (u32,) = commands.cmd("WAIT").arg(1).arg(30_000).query_async(&mut connection.clone()).await?;
    if replicas > 0 { Ok(()) } else { Err("no replica of Redis has answered".into()) }
}

/// Awaits `round`, which must process `ROUND` messages, and returns the servers' CPU time per message in microseconds.
async fn cost(system: &System, round: impl Future<Output = Result<()>>) -> Result<f64> {
    let used = || system.processes().into_iter().map(cpu).sum::<std::result::Result<Duration, _>>();
    let before = used()?;
    round.await?;
    Ok((used()? - before).as_secs_f64() * 1e6 / ROUND as f64)
}

/// Writes `ROUND` new random keys with the given prefix. The cost of these plain puts is the baseline against which
/// queue operations are compared.
async fn put(client: &Client, prefix: &str) -> Result<()> {
    let left = &Cell::new(ROUND);
    let callers = (0..PUBLISHERS).map(|_| async move {
        while take(left, 1) > 0 {
            client.put(format!("{prefix}{:016x}", fastrand::u64(..)), value()).await?;
        }
        Ok(())
    });
    try_join_all(callers).await.map(drop)
}

/// Returns the median time from a publish's acknowledgement until a waiting consumer receives the message, in
/// milliseconds.
async fn latency(topic: &Topic) -> Result<f64> {
    let mut consumer = topic.consume("g").await?;
    let mut samples = Vec::new();
    for _ in 0..LATENCY_SAMPLES {
        tokio::time::sleep(Duration::from_millis(2)).await;
        let publish = async { (topic.publish(value()).await, Instant::now()) };
        let ((published, acknowledged), (delivery, got)) =
            tokio::join!(publish, async { (consumer.next().await, Instant::now()) });
        published.and(delivery.ok_or("the consumer has ended")?)?.ack().await?;
        samples.push((got - acknowledged).as_secs_f64() * 1e3);
    }
    Ok(median(samples))
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

async fn redis_queue(system: &System) -> Result<Queue> {
    let client = redis::Client::open(system.addresses[0].as_str())?;
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
    let mut connections =
        try_join_all((0..PUBLISHERS).map(|_| client.get_multiplexed_async_connection_with_config(&config))).await?;
    redis::cmd("XGROUP").arg(&["CREATE", "bench", "g", "0", "MKSTREAM"]).exec_async(&mut connections[0]).await?;
    Ok(Queue::Redis(connections))
}

/// Runs the queue benchmark at three backlog sizes: `--keys` messages, ten times that, and `--keys` again after the
/// additional messages are consumed.
pub(crate) async fn run(args: &Args) -> Result<()> {
    let data = systems::data(args.data.clone())?;
    let start = |kind| System::start(kind, args.server.clone(), &[], data.path());
    let kv = start(Kind::Kv).await?;
    let redis = start(Kind::Valkey).await?;
    let client = Client::builder().endpoints(kv.addresses.clone()).deadline(Duration::from_mins(1)).connect().await?;
    let topic = client.topic("bench");
    topic.create(TopicOptions::queue()).await?;

    println!(
        "{}\n{}\nto a waiting consumer: {:.2} ms (p50)\n",
        kv.describe(),
        redis.describe(),
        latency(&topic).await?
    );
    println!(
        "| µs of server CPU | put | put, one shard | publish | settle | settle by {BATCH} | peer: publish | settle | settle by {BATCH} |"
    );
    println!("|{}", "---|".repeat(9));

    let queues = [(&kv, Queue::Kv(topic)), (&redis, redis_queue(&redis).await?)];
    let small = args.keys.next_multiple_of(BATCH);
    for (added, settled, state) in [
        (small, 0, format!("backlog of {small}")),
        (9 * small, 0, format!("of {}", 10 * small)),
        (0, 9 * small, format!("of {small} again")),
    ] {
        for (_, queue) in &queues {
            queue.publish(added, BATCH).await?;
            queue.settle(settled, BATCH).await?;
        }

        let mut runs = Vec::new();
        for _ in 0..args.repeat {
            let mut costs = vec![cost(&kv, put(&client, "key")).await?, cost(&kv, put(&client, "{one}")).await?];
            for (system, queue) in &queues {
                costs.push(cost(system, queue.publish(2 * ROUND, 1)).await? / 2.0);
                costs.push(cost(system, queue.settle(ROUND, 1)).await?);
                costs.push(cost(system, queue.settle(ROUND, BATCH)).await?);
            }
            runs.push(costs);
        }

        let medians =
            (0..runs[0].len()).map(|at| format!("{:.1}", median(runs.iter().map(|costs| costs[at]).collect())));
        println!("| {state} | {} |", medians.collect::<Vec<_>>().join(" | "));
    }

    timers::run(&kv, &client, 10 * small, args.repeat).await
}
