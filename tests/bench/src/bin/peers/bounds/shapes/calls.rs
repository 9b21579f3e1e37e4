//! Sends one transaction of a drawn shape, through kv's client, through plain gRPC, or to etcd.
//!
//! etcd has no increment, but counts the writes of each key as its *version*. Its best way to run any of these shapes is
//! therefore one `Txn` that puts every key, and compares the versions of bounded counters. A message is a new key.

use bytes::Bytes;
use kv_client::{Client, Transaction, topics::Topic};
use kv_proto::v1::{self, kv_client::KvClient, topic_command::Action, transact_response::Outcome};
use tokio::time::timeout;
use tonic::{Request, transport::Channel};

use super::shape::Step;
use crate::bounds::{
    store::{etcd_txn, has_version_below},
    text,
    transactions::DEADLINE,
};

/// The distance of a counter's bound from zero. No run reaches it.
const BOUND: i64 = 1_000_000_000;

/// A connection through which a caller sends its transactions.
#[derive(Clone)]
pub(super) enum Connection {
    /// kv-client, with the handle of the shape's topic.
    Client(Client, Topic),
    /// Unary calls without a session to one kv node, with the name of the shape's topic.
    Grpc(Channel, String),
    /// Unary calls to etcd's leader.
    Etcd(Channel),
}

impl Connection {
    /// Commits `steps`, each with its key. All puts and the message get `value`.
    pub(super) async fn commit(&self, steps: &[(Step, String)], value: &Bytes) -> Result<(), String> {
        match self {
            Self::Client(client, topic) => {
                let transaction = steps.iter().fold(Transaction::new(), |transaction, (step, key)| match *step {
                    Step::Counter { by, is_bounded: true } => transaction.increment_within(key, by, -BOUND..=BOUND),
                    Step::Counter { by, is_bounded: false } => transaction.increment(key, by),
                    Step::Overwrite | Step::NewKey => transaction.put(key, value.clone()),
                    Step::Publish => transaction.publish(topic, value.clone()),
                });
                client.transact(transaction).deadline(DEADLINE).await.map(drop).map_err(text)
            }
            Self::Grpc(channel, topic) => {
                let mut request = Request::new(execute_request(steps, topic, value));
                request.set_timeout(DEADLINE);
                match KvClient::new(channel.clone()).execute(request).await.map_err(text)?.into_inner().outcome {
                    Some(Outcome::Committed(_)) => Ok(()),
                    other => Err(format!("the transaction ended with {other:?}")),
                }
            }
            Self::Etcd(channel) => {
                let bounded = steps.iter().filter(|(step, _)| matches!(step, Step::Counter { is_bounded: true, .. }));
                let compare = bounded.map(|(_, key)| has_version_below(key, BOUND)).collect();
                let puts = steps.iter().map(|(_, key)| (key.as_str(), value.clone())).collect();
                let committed = timeout(DEADLINE, etcd_txn(channel, compare, puts)).await.map_err(text)??;
                committed.map(drop).ok_or_else(|| "a counter reached its bound".to_owned())
            }
        }
    }
}

fn execute_request(steps: &[(Step, String)], topic: &str, value: &Bytes) -> v1::ExecuteRequest {
    let mut request = v1::ExecuteRequest::default();
    for (step, key) in steps {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match *step {
            Step::Counter { by, is_bounded: true } => request.increments.push(v1::Addition {
                bounded_key: key,
                by,
                at_least: Some(-BOUND),
                at_most: Some(BOUND),
                ..Default::default()
            }),
            Step::Counter { by, is_bounded: false } => {
                request.increments.push(v1::Addition { key, by, ..Default::default() });
            }
            Step::Overwrite | Step::NewKey => {
                let put = v1::Mutation { key, value: value.clone(), ..Default::default() };
                request.transaction.get_or_insert_default().mutations.push(put);
            }
            Step::Publish => {
                let messages = vec![v1::TopicMessage { value: value.clone(), ..Default::default() }];
                request.topic = Some(v1::TopicCommand {
                    partition: Some(v1::TopicPartition { topic: topic.to_owned().into(), ..Default::default() }),
                    action: Some(Action::Append(v1::TopicMessages { messages })),
                    ..Default::default()
                });
            }
        }
    }
    request
}
