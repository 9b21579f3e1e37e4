//! A workload that publishes through plain gRPC to every node, so that the nodes have to forward the requests to the
//! leaders.
//!
//! The publishers never retry, so a duplicate message can only be caused by a node. The topic's deduplication window is
//! shorter than the stalls of the `stall` nemesis, so message ids can't mask a duplicate that arrives late.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use kv_client::{
    Client, Outcome,
    topics::{Received, Start, Topic, TopicOptions},
};
use kv_proto::{
    status::from_details,
    v1::{self, topics_client::TopicsClient},
};
use tokio::time::timeout;
use tonic::{Request, Status, transport::Channel};

use super::{Finding, RETRY_TIMEOUT, SharedState, Task, text};

const PUBLISHERS_PER_NODE: usize = 2;
const PARTITIONS: u32 = 6;
/// How long the topic remembers message ids in order to drop duplicates. This exceeds the 3 s after which a node
/// replaces an unresponsive connection, so that the node can still resend a publish on the new connection.
const DEDUP_WINDOW: Duration = Duration::from_secs(5);
const DEADLINE: Duration = Duration::from_secs(10);

/// A function that opens a gRPC channel to one node. TLS channels don't reconnect, so publishers need a new channel
/// after each failure.
#[derive(Clone)]
pub struct Dialer(pub(crate) Arc<dyn Fn() -> BoxFuture<'static, Result<Channel, String>> + Send + Sync>);

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

/// The result of each publish, keyed by the message's value.
type Results = BTreeMap<String, Result<(), Outcome>>;

pub(super) fn topic(common: &SharedState, client: &Client) -> Topic {
    client.topic(common.prefix.replace('/', ".") + "publishes")
}

pub(super) async fn create(task: &mut Task) -> Result<(), String> {
    let common = task.common.clone();
    task.retry(|client| {
        let topic = topic(&common, &client);
        let options = TopicOptions::default().partitions(PARTITIONS).dedup_window(DEDUP_WINDOW);
        Box::pin(async move { topic.create_if_absent(options).await.map(drop) })
    })
    .await
}

pub(super) async fn run(mut task: Task, dialers: Vec<Dialer>) -> Finding {
    let dialers = dialers.iter().flat_map(|dialer| std::iter::repeat_n(dialer, PUBLISHERS_PER_NODE));
    let publishers = dialers.enumerate().map(|(number, dialer)| publish(task.fork(), number, dialer.clone()));
    let results = join_all(publishers).await.into_iter().flatten().collect();

    let common = task.common.clone();
    let stored = timeout(2 * RETRY_TIMEOUT, task.retry(|client| Box::pin(read_all(topic(&common, &client))))).await;
    let finding = match stored.unwrap_or_else(|_| Err("the subscriber did not reach the end".to_owned())) {
        Ok(stored) => judge(&results, &stored),
        Err(error) => {
            let mut finding = Finding::new("publishes", "not judged".to_owned());
            finding.unread = Some(format!("the topic could not be read in the end: {error}"));
            finding
        }
    };
    task.complete(finding)
}

async fn publish(mut task: Task, number: usize, dialer: Dialer) -> Results {
    let client = task.client();
    let topic = topic(&task.common, &client);

    let mut channel = None;
    let mut results = Results::new();
    while task.pause_and_continue().await {
        if channel.is_none() {
            channel = dialer.0().await.ok();
        }
        let Some(mut node) = channel.clone().map(TopicsClient::new) else { continue };

        let message = format!("{number}.{}", results.len());
        let has_id = task.random.u8(..4) > 0;
        let mut request = Request::new(v1::PublishWithRequest {
            topic: topic.name().to_owned(),
            values: vec![message.clone().into()],
            id: if has_id { message.clone().into() } else { Default::default() },
            ..Default::default()
        });
        request.set_timeout(DEADLINE);

        let result = node.publish_with(request).await.map(drop).map_err(|status| outcome_of(&status));
        if result.is_err() {
            channel = None;
        }
        results.insert(message, result);
    }
    results
}

/// Returns whether a failed call may have been applied. The outcome is unknown if the error didn't come from a node.
fn outcome_of(status: &Status) -> Outcome {
    match from_details(status.details()).map(|detail| detail.outcome()) {
        Some(v1::Outcome::NotApplied) => Outcome::NotApplied,
        _ => Outcome::Unknown,
    }
}

/// Reads the values of all messages in the topic.
async fn read_all(topic: Topic) -> kv_client::Result<Vec<String>> {
    let ends: Vec<_> = topic.describe().await?.partitions.iter().map(|partition| partition.next).collect();
    let mut remaining: u64 = ends.iter().sum();
    let mut subscriber = topic.subscribe().from(Start::Oldest).await?;

    let mut values = Vec::new();
    while remaining > 0
        && let Some(received) = subscriber.next().await
    {
        if let Received::Message(message) = received? {
            // A publish with an unknown outcome may still arrive after `describe`.
            remaining -= u64::from(message.offset < ends[message.partition as usize]);
            values.push(text(&message.value));
        }
    }
    Ok(values)
}

fn judge(results: &Results, stored: &[String]) -> Finding {
    let acknowledged = results.values().filter(|result| result.is_ok()).count();
    let unknown = results.values().filter(|result| **result == Err(Outcome::Unknown)).count();
    let summary =
        format!("{} sent, {acknowledged} acknowledged, {unknown} unknown, {} stored", results.len(), stored.len());
    let mut finding = Finding::new("publishes", summary);
    finding.require_nonzero(acknowledged, "no publish was acknowledged");

    let mut copies = BTreeMap::<_, usize>::new();
    for message in stored {
        *copies.entry(message).or_default() += 1;
    }
    for (message, result) in results {
        match (result, copies.remove(message).unwrap_or(0)) {
            (_, count @ 2..) => {
                finding.record_violation(format!("{message} was sent once, and is stored {count} times"))
            }
            (Ok(()), 0) => finding.record_violation(format!("{message} was acknowledged, and is lost")),
            (Err(Outcome::NotApplied), 1) => finding.record_violation(format!("{message} was rejected, and is stored")),
            _ => {}
        }
    }
    for message in copies.keys() {
        finding.record_violation(format!("nobody published {message}"));
    }
    finding
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::*;

    fn judged(stored: &[&str]) -> Finding {
        let results = [("ok", Ok(())), ("unknown", Err(Outcome::Unknown)), ("rejected", Err(Outcome::NotApplied))];
        let results = results.map(|(message, result)| (message.to_owned(), result)).into();
        judge(&results, &stored.iter().map(ToString::to_string).collect::<Vec<_>>())
    }

    #[test]
    fn each_wrong_history_is_rejected() {
        assert_eq!(judged(&["ok"]).verdict(), Verdict::Ok);
        assert_eq!(judged(&["ok", "unknown"]).verdict(), Verdict::Ok);
        judged(&[]).assert_refuses("ok was acknowledged, and is lost");
        judged(&["ok", "ok"]).assert_refuses("ok was sent once, and is stored 2 times");
        judged(&["ok", "unknown", "unknown"]).assert_refuses("unknown was sent once");
        judged(&["ok", "rejected"]).assert_refuses("rejected was rejected, and is stored");
        judged(&["ok", "other"]).assert_refuses("nobody published other");
    }
}
