//! A workload with two topics, a log and a queue. Publishers write to the log, which a subscriber reads, repeatedly
//! resuming from its last position. They also write a key and publish to the queue in one transaction. Two consumer
//! groups read the queue. Each counts a message in the same transaction that acknowledges it, and sometimes stalls past
//! the visibility timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use kv_client::{
    Client, ErrorKind, Outcome, Transaction,
    topics::{Received, Start, Topic, TopicOptions},
};
use tokio::time::{Instant, sleep, timeout};

use super::{Finding, IdleArcs, RETRY_DELAY, RETRY_TIMEOUT, SharedState, Task, deadlines::DRIFT_ONE_IN, number, text};

const PUBLISHERS: usize = 3;
const PARTITIONS: usize = 3;
const GROUPS: [&str; 2] = ["a", "b"];
/// Total number of consumer tasks, across both consumer groups.
const CONSUMERS: usize = 8;
const VISIBILITY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Record {
    publishes: Vec<Publish>,
    /// The offset and value of each message that the subscriber received, by partition.
    log: [Vec<(u64, String)>; PARTITIONS],
    deliveries: Vec<Delivery>,
    /// The workload's keys and values at the end of the run. Each message that was published to the queue has a key
    /// `sent/MESSAGE`. The key `GROUP/MESSAGE` counts how often that consumer group processed the message.
    keys: BTreeMap<String, Option<i64>>,
    /// Violations that the tasks observed directly while running.
    faults: Vec<String>,
}

#[derive(Debug)]
struct Publish {
    message: String,
    is_to_queue: bool,
    /// The result of the publish. On success, this is the message's partition and offset. On failure, it says whether
    /// the message may still have been stored.
    result: Result<(usize, u64), Outcome>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Delivery {
    /// The consumer group and the delivered message, as `GROUP/MESSAGE`.
    name: String,
    attempts: u32,
    called: Duration,
    answered: Duration,
}

/// Returns handles to the workload's two topics: one that a subscriber reads as a log, and one that consumer groups
/// read as a queue.
pub(super) fn topics(common: &SharedState, client: &Client) -> [Topic; 2] {
    let prefix = common.prefix.replace('/', ".");
    ["log", "queue"].map(|name| client.topic(common.tuning.idle.place_topic(&format!("{prefix}{name}"), PARTITIONS)))
}

fn any_topics(task: &mut Task) -> [Topic; 2] {
    let client = task.client();
    topics(&task.common, &client)
}

pub(super) async fn create(task: &mut Task) -> Result<(), String> {
    let mut queue = GROUPS.into_iter().fold(TopicOptions::queue(), TopicOptions::group);
    queue.max_attempts = None;
    for (topic, options) in any_topics(task).into_iter().zip([TopicOptions::default(), queue]) {
        task.retry(move |_| {
            let topic = topic.clone();
            let options = options.clone().partitions(PARTITIONS as u32);
            Box::pin(async move { topic.create_if_absent(options).await })
        })
        .await?;
    }
    Ok(())
}

pub(super) async fn run(mut task: Task) -> Finding {
    let is_drained = AtomicBool::new(false);
    let mut record = Record::default();
    let consumers = join_all((0..CONSUMERS).map(|at| consume(task.fork(), GROUPS[at % 2], &is_drained)));
    let subscriber = subscribe(task.fork(), &mut record, &is_drained);

    let publishers = async {
        let publishes = join_all((0..PUBLISHERS).map(|number| publish(task.fork(), number))).await;
        let [_, queue] = any_topics(&mut task);
        let stopped = Instant::now();
        let mut is_empty = false;
        while !is_empty && stopped.elapsed() < 3 * RETRY_TIMEOUT {
            sleep(RETRY_DELAY).await;
            is_empty = queue.describe().await.is_ok_and(|status| status.messages() == 0);
        }
        is_drained.store(true, Ordering::Relaxed);
        (publishes, is_empty)
    };
    let ((publishes, is_empty), deliveries, ()) = tokio::join!(publishers, consumers, subscriber);

    record.publishes = publishes.into_iter().flatten().collect();
    record.deliveries = deliveries.into_iter().flatten().collect();
    if !is_empty {
        record.faults.push("the queue did not become empty".to_owned());
    }

    match task.scan().await {
        Ok(keys) => {
            let begin = task.prefix().len();
            let name = |key: &[u8]| text(&key[begin..]).trim_end_matches(IdleArcs::PADDING).to_owned();
            record.keys = keys.iter().map(|entry| (name(&entry.key), number(&entry.value))).collect();
            task.complete(judge(record))
        }
        Err(error) => {
            let mut finding = Finding::new("topics", "not judged".to_owned());
            finding.unread = Some(error);
            task.complete(finding)
        }
    }
}

async fn publish(mut task: Task, number: usize) -> Vec<Publish> {
    let mut publishes = Vec::new();
    while task.pause_and_continue().await {
        let [log, queue] = any_topics(&mut task);
        let message = format!("{number}.{}", publishes.len());
        let is_to_queue = task.random.bool();
        let transaction = match is_to_queue {
            true => Transaction::new().put(task.key(&format!("sent/{message}")), "1").publish(&queue, message.clone()),
            false => Transaction::new().publish(&log, message.clone()),
        };
        let result =
            task.client().transact(transaction).await.map(|committed| committed.published.expect("it publishes"));
        let result =
            task.record_failure(result).map(|at| (at.partition as usize, at.offset)).map_err(|error| error.outcome());
        publishes.push(Publish { message, is_to_queue, result });
    }
    publishes
}

async fn consume(mut task: Task, group: &str, is_drained: &AtomicBool) -> Vec<Delivery> {
    let mut deliveries = Vec::new();
    while !is_drained.load(Ordering::Relaxed) {
        let [_, queue] = any_topics(&mut task);
        let called = task.now();
        let wait = task.slowed(RETRY_DELAY);
        let claimed = task.record_failure(queue.consume(group).visibility(VISIBILITY).batch(4).claim(wait).await);
        let answered = task.now();
        let stalls = !task.is_stopping() && task.random.u32(..30) == 0;
        if stalls || claimed.is_err() {
            sleep(VISIBILITY.mul_f64(2.0 * task.random.f64())).await;
        }
        for delivery in claimed.unwrap_or_default() {
            let name = format!("{group}/{}", text(&delivery.value));
            let counted = task.client().transact(Transaction::new().ack(&delivery).increment(task.key(&name), 1)).await;
            let _or_delivered_again = task.record_failure(counted);
            deliveries.push(Delivery { name, attempts: delivery.attempts(), called, answered });
        }
    }
    deliveries
}

/// Subscribes to the workload's log topic, and adds the received messages to `record`. Whenever no message arrives for
/// a short time, resubscribes from the last position.
async fn subscribe(mut task: Task, record: &mut Record, is_drained: &AtomicBool) {
    let mut start = Start::Oldest;
    let mut drained_at = None;
    loop {
        let [log, _] = any_topics(&mut task);
        let read = async {
            let mut subscriber = log.subscribe().from(start.clone()).await?;
            let quiet = if task.is_stopping() { 4 * RETRY_DELAY } else { RETRY_DELAY / 2 };
            while let Ok(Some(received)) = timeout(quiet, subscriber.next()).await {
                match received? {
                    Received::Message(message) => {
                        record.log[message.partition as usize].push((message.offset, text(&message.value)))
                    }
                    dropped => record.faults.push(format!("the subscriber got {dropped:?}")),
                }
                start = subscriber.position().clone().into();
            }
            Ok(())
        };

        match task.record_failure(read.await) {
            Err(error) if matches!(error.kind(), ErrorKind::HistoryLost | ErrorKind::NotFound) => {
                return record.faults.push(error.to_string());
            }
            _ => sleep(task.slowed(RETRY_DELAY)).await,
        }

        if is_drained.load(Ordering::Relaxed) {
            let read: usize = record.log.iter().map(Vec::len).sum();
            if log.describe().await.is_ok_and(|status| status.messages() <= read as u64)
                || drained_at.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT
            {
                return;
            }
        }
    }
}

fn judge(mut record: Record) -> Finding {
    record.deliveries.sort();
    let read = record.log.iter().map(Vec::len).sum();
    let again = record.deliveries.iter().filter(|one| one.attempts > 1).count();
    let summary = format!(
        "{} publishes, {read} read in order, {} deliveries, {again} of them repeated",
        record.publishes.len(),
        record.deliveries.len()
    );
    let mut finding = Finding::new("topics", summary);
    finding.require_nonzero(read, "the subscriber got no message");
    finding.require_nonzero(record.deliveries.len(), "no consumer got a message");
    record.faults.drain(..).for_each(|fault| finding.record_violation(fault));

    let mut places = BTreeMap::new();
    for (partition, messages) in record.log.iter().enumerate() {
        if let Some((expected, (offset, _))) = (0..).zip(messages).find(|(expected, (offset, _))| offset != expected) {
            finding.record_violation(format!("partition {partition} gave the offset {offset} in place of {expected}"));
        }
        for (_, message) in
            messages.iter().filter(|(offset, message)| places.insert(message.clone(), (partition, *offset)).is_some())
        {
            finding.record_violation(format!("the log has {message} twice"));
        }
    }

    // Each publish removes its own entries from `places` and the keys, so anything left over was never published.
    for Publish { message, is_to_queue, result } in &record.publishes {
        let place = places.remove(message);
        let is_sent = record.keys.remove(&format!("sent/{message}")).is_some();
        match result {
            Ok(at) if !(if *is_to_queue { is_sent } else { place == Some(*at) }) => {
                finding.record_violation(format!("{message} was acknowledged at {at:?}, and is lost"))
            }
            Err(Outcome::NotApplied) if is_sent || place.is_some() => {
                finding.record_violation(format!("{message} was refused, and is there"))
            }
            _ => {}
        }

        for group in GROUPS {
            let count = record.keys.remove(&format!("{group}/{message}")).flatten().unwrap_or(0);
            if count != i64::from(is_sent) {
                finding.record_violation(format!(
                    "group {group} has counted {message} {count} times; its key is written: {is_sent}"
                ));
            }
        }
    }

    for invented in places.keys().chain(record.keys.keys()).collect::<BTreeSet<_>>() {
        finding.record_violation(format!("nobody has published {invented}"));
    }

    // A message may only be redelivered with a new attempt number, and only after its visibility timeout expired.
    for pair in record.deliveries.windows(2).filter(|pair| pair[0].name == pair[1].name) {
        if pair[0].attempts == pair[1].attempts
            || pair[1].answered + VISIBILITY / DRIFT_ONE_IN < pair[0].called + VISIBILITY
        {
            finding.record_violation(format!("two consumers had one message at once: {pair:?}"));
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    fn judged(change: impl FnOnce(&mut Record)) -> Finding {
        let publish =
            |message: &str| Publish { message: message.to_owned(), is_to_queue: message == "q", result: Ok((0, 0)) };
        let delivery = |attempts| Delivery {
            name: "a/q".to_owned(),
            attempts,
            called: attempts * VISIBILITY,
            answered: attempts * VISIBILITY,
        };
        let mut record = Record {
            publishes: ["l", "q"].map(publish).into(),
            log: [vec![(0, "l".to_owned())], vec![], vec![]],
            deliveries: [2, 1].map(delivery).into(),
            keys: ["sent/q", "a/q", "b/q"].map(|key| (key.to_owned(), Some(1))).into(),
            faults: Vec::new(),
        };
        change(&mut record);
        judge(record)
    }

    #[test]
    fn each_wrong_history_is_refused() {
        assert_eq!(judged(|_| {}).verdict(), Verdict::Ok);
        judged(|record| record.log[0].push((1, "l".to_owned()))).assert_refuses("has l twice");
        judged(|record| record.log[0][0].0 = 1).assert_refuses("offset 1 in place of 0");
        judged(|record| record.log[0].clear()).assert_refuses("l was acknowledged");
        judged(|record| record.log[1].push((0, "x".to_owned()))).assert_refuses("nobody has published x");
        judged(|record| record.publishes[1].result = Err(Outcome::NotApplied)).assert_refuses("q was refused");
        judged(|record| _ = record.keys.remove("b/q")).assert_refuses("group b has counted q 0 times");
        judged(|record| _ = record.keys.insert("a/q".to_owned(), Some(2))).assert_refuses("counted q 2 times");
        judged(|record| record.deliveries[0].answered -= VISIBILITY / 10).assert_refuses("at once");
    }
}
