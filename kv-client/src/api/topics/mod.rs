//! Topics: publish and subscribe with replay, and queues with groups of consumers.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> kv_client::Result<()> {
//! # let client = kv_client::testing::MemoryKv::new().client();
//! use kv_client::topics::TopicOptions;
//!
//! let jobs = client.topic("jobs");
//! jobs.create(TopicOptions::queue()).await?;
//! jobs.publish("resize 17").await?;
//!
//! let mut consumer = jobs.consume("workers").await?;
//! let job = consumer.next().await.expect("the topic is there")?;
//! assert_eq!(job.value, "resize 17");
//! job.ack().await?;
//! # Ok(()) }
//! ```
//!
//! A publish that succeeds is stored once. Each partition keeps the order of its messages. A [`Subscriber`] gets each
//! message once, or hears that it is gone. A [`Group`] gets each at least once, unless age or a limit drops it.
//! A service takes its jobs by [`Consume::work`], which runs several at once and outlasts outages.
//!
//! An idle subscriber or consumer keeps a wait open at the leader of each partition. Beyond 64,000 waits of one client at
//! one node, messages come about 1 s late. Beyond 65,536 waits of all clients at one shard, they come up to 13 s late,
//! while the client retries. A reader that gets no place in that time reports `Overloaded`, and goes on.
//!
//! After a restore, a delivery that was in its last attempt comes once more. If you watch a group's key, the events
//! have no value.

mod claims;
mod command_limit;
mod consumer;
mod dead;
mod delayed;
mod delivery;
mod describe;
mod group;
mod history;
#[cfg(any(feature = "backup", feature = "cli"))]
pub(crate) mod import;
#[cfg(any(feature = "backup", feature = "cli"))]
mod imported_delays;
#[cfg(feature = "json")]
mod json;
mod layout_cache;
mod lifecycle;
mod message;
mod options;
mod position;
mod publish;
mod purge;
mod refusals;
mod retries;
mod scheduler;
mod subscriber;
mod transactions;
mod worker;

use std::{
    sync::{Arc, Mutex, atomic::AtomicU32},
    time::Duration,
};

use bytes::Bytes;
pub use kv_core::topic::Cursor;
use kv_core::{
    refusal::Refusal,
    topic::{Extra, Head, Name, Partition, TOPICS, TopicAction, TopicCommand, TopicResult},
    types::{self, Key, Value},
};

#[doc(hidden)] // For the server.
pub use self::layout_cache::LayoutCache;
pub use self::{
    claims::Claims,
    consumer::{Consume, Consumer, VISIBILITY_DEFAULT},
    dead::DeadMessages,
    delayed::{DelayedMessage, DelayedMessages},
    delivery::{Delivery, Nack},
    describe::{GroupStatus, PartitionStatus, TopicStatus},
    group::{DeliveryId, Group, Verdict},
    message::Message,
    options::{TopicOptions, WhenFull},
    position::{Position, Start},
    publish::Publish,
    subscriber::{Received, Subscribe, Subscriber},
    worker::{CONCURRENCY_MAX, Job, JobError, Trouble, Work, Worked},
};
use self::{lifecycle::Layout, publish::TopicPart};
pub use super::operations::transaction::topic_step::Published;
use super::{client::Client, operations::transaction::Transaction};
use crate::model::{
    error::{Error, ErrorKind, Outcome, Result},
    poison::lock,
    types::Consistency,
};

/// Most messages of one publish, one claim or one transaction.
pub const BATCH_MAX: usize = kv_core::topic::OFFSETS_MAX;
/// Messages that one reader has under way. Each may have 1 MiB.
const CONCURRENT_READS_MAX: usize = 32;
/// Partitions whose heads one call holds at once. A forged head takes up to 8 MiB in memory.
const CONCURRENT_HEADS_MAX: usize = 4;

/// A topic; made by [`Client::topic`]. Keep it or clone it: it remembers the number of partitions.
#[derive(Clone, Debug)]
pub struct Topic(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    client: Client,
    name: String,
    layout: Mutex<Option<Arc<Layout>>>,
    /// Counts the publishes without a key, which go to the partitions in turn.
    round_robin: AtomicU32,
}

impl Client {
    /// The [topic](crate::topics) with this name: 1 to 128 of `A-Z`, `a-z`, `0-9`, `.`, `_` and `-`. Subscribing needs
    /// the right to read `topics/NAME/`; publishing and consuming need the right to write it.
    #[must_use]
    pub fn topic(&self, name: impl Into<String>) -> Topic {
        let round_robin = fastrand::u32(..).into();
        Topic(Arc::new(Handle { client: self.clone(), name: name.into(), layout: Mutex::default(), round_robin }))
    }
}

impl Topic {
    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    fn client(&self) -> &Client {
        &self.0.client
    }

    fn prefix(&self) -> String {
        format!("{TOPICS}{}/", self.name())
    }

    /// The layout that it has read last. Commands name the topic's id, so an old one does no harm.
    async fn layout(&self, deadline: Option<Duration>) -> Result<Arc<Layout>> {
        let known = lock(&self.0.layout).clone();
        if let Some(layout) = known { Ok(layout) } else { Box::pin(self.read_layout(deadline)).await }
    }

    async fn read(&self, key: &Key, deadline: Option<Duration>) -> Result<Option<types::Entry>> {
        let get = self.client().get(key.as_bytes()).consistency(Consistency::Linearizable);
        let Some(entry) = get.deadline(deadline.unwrap_or(self.client().backend.deadline())).await? else {
            return Ok(None);
        };
        Ok(Some(types::Entry { revision: entry.revision, value: Value::new(entry.value)? }))
    }

    async fn head(&self, partition: &Partition, topic_id: u64) -> Result<Head> {
        let head = self.read(partition.head(), None).await?.map(Head::decode).transpose();
        let head = head.map_err(|_| self.refusal_error(Refusal::Damaged))?;
        head.filter(|head| head.topic_id == topic_id).ok_or_else(|| self.refusal_error(Refusal::NoTopic))
    }

    async fn extra(&self, partition: &Partition, topic_id: u64) -> Result<Extra> {
        Extra::of_topic(topic_id, self.read(&partition.extra(), None).await?)
            .map_err(|_| self.refusal_error(Refusal::Damaged))
    }

    async fn run(&self, partition: &Partition, topic_id: u64, action: TopicAction) -> Result<TopicResult> {
        let command = TopicCommand { partition: partition.clone(), topic_id, action };
        let transaction = Transaction::new().on_topic(Ok(TopicPart::Command(self.clone(), command)));
        self.client().transact(transaction).await?.topic.ok_or_else(unexpected_result)
    }

    /// Runs an action until the queue has deleted all messages that it frees. Returns the number of its changes.
    async fn run_and_sweep(&self, partition: &Partition, topic_id: u64, mut action: TopicAction) -> Result<u64> {
        let mut changes = 0;
        let mut limiter = command_limit::CommandLimiter::default();
        loop {
            let has_begun = action == TopicAction::Sweep;
            let result =
                self.run(partition, topic_id, action).await.map_err(|error| partial_failure(error, has_begun))?;
            let TopicResult::Done { count, needs_sweep } = result else {
                return Err(unexpected_result());
            };
            changes += u64::from(count);
            if !needs_sweep {
                return Ok(changes);
            }
            limiter.count(self, partition).await?;
            action = TopicAction::Sweep;
        }
    }
}

fn name_of(name: &str) -> Result<Name> {
    Ok(Name::new(Bytes::copy_from_slice(name.as_bytes()))?)
}

fn invalid(message: impl Into<String>) -> Error {
    Error::not_applied(ErrorKind::Invalid, message.into())
}

fn unexpected_result() -> Error {
    Error::not_applied(ErrorKind::Internal, "the result does not fit the command").with_outcome(Outcome::Unknown)
}

/// The error of a step, as that of a call whose other steps may have changed something.
fn partial_failure(error: Error, has_changed: bool) -> Error {
    if !has_changed || error.outcome() == Outcome::Unknown {
        return error;
    }
    Error::not_applied(error.kind(), format!("{}; a part of the call is done, and it can be repeated", error.message()))
        .with_outcome(Outcome::Unknown)
}

/// A time of a topic, rounded up to milliseconds.
fn time_of(what: &str, time: Duration) -> Result<types::Ttl> {
    crate::model::operation::ttl_of(time).map_err(|_| invalid(format!("{what} is between 1 millisecond and 100 years")))
}
