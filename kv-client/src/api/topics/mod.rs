//! Topics, which provide publish/subscribe with replay, and work queues with consumer groups.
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
//! A successful publish is stored exactly once, and each partition preserves the order of its messages. A
//! [`Subscriber`] receives each message once, or is notified that the message was dropped. A [`Group`] receives each
//! message at least once, unless the message expires or is dropped by a limit. To process jobs in a service, use
//! [`Consume::work`], which runs several jobs concurrently and keeps running through outages.
//!
//! An idle subscriber or consumer keeps a long-poll request (a *wait*) open on each partition's leader. If one client
//! has more than 64,000 waits on one node, messages arrive about 1 s late. If all clients together have more than
//! 65,536 waits on one shard, the client has to retry, and messages arrive up to 13 s late. A reader whose wait isn't
//! accepted within that time reports `Overloaded` and continues.
//!
//! Each wait is renewed every 3 s, which counts as one operation against the user's rate limit. New messages smaller
//! than 4 KiB are usually included in the response to a wait. Every subscriber reads any other message with a separate
//! request, and these reads can time out repeatedly if thousands of subscribers wake up on a busy machine.
//!
//! With a large backlog, each acknowledgement uses more CPU time, because every replica has to look up the oldest
//! messages on disk.
//!
//! After a restore, a message that was on its last attempt is delivered once more. Messages that were waiting for a
//! retry resume with their remaining delay, except that up to 128 per group and partition are redelivered immediately.
//! Watch events for a group's key don't include a value.

mod claims;
mod command_limit;
mod consumer;
mod dead;
mod delayed;
mod delivery;
mod describe;
mod group;
mod history;
#[cfg(feature = "backup")]
pub(crate) mod import;
#[cfg(feature = "backup")]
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
pub(crate) mod record_key;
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

#[doc(hidden)] // Only for use by kv-server.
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

/// Maximum number of messages in one publish, claim or transaction.
pub const BATCH_MAX: usize = kv_core::topic::OFFSETS_MAX;
/// Maximum number of concurrent message reads per consumer or subscriber. Each message can be up to 1 MiB.
const CONCURRENT_READS_MAX: usize = 32;
/// Maximum number of partitions whose metadata records one call reads concurrently. A maliciously crafted record can
/// take up to 8 MiB of memory.
const CONCURRENT_HEADS_MAX: usize = 4;

/// A handle to a topic, created by [`Client::topic`]. The handle caches the topic's partition count, so reuse or clone
/// it instead of creating a new one.
#[derive(Clone, Debug)]
pub struct Topic(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    client: Client,
    name: String,
    layout: Mutex<Option<Arc<Layout>>>,
    /// Counter that distributes publishes without a key over the partitions round-robin.
    round_robin: AtomicU32,
}

impl Client {
    /// Returns a handle to the [topic](crate::topics) with this name. A name consists of 1 to 128 characters from
    /// `A-Z`, `a-z`, `0-9`, `.`, `_` and `-`.
    ///
    /// Subscribing requires read permission for `topics/NAME/`. Publishing and consuming require write permission.
    #[must_use]
    pub fn topic(&self, name: impl Into<String>) -> Topic {
        let round_robin = fastrand::u32(..).into();
        let client = self.with_record_access();
        Topic(Arc::new(Handle { client, name: name.into(), layout: Mutex::default(), round_robin }))
    }
}

impl Topic {
    /// Returns the topic's name.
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

    /// Returns the topic's cached layout, reading it on a cache miss. A stale layout is harmless, because commands
    /// carry the topic's id and are rejected if it doesn't match.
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

    /// Runs an action on a partition, and returns the total number of changes. If the action leaves messages that a
    /// queue no longer needs, also sends cleanup (`Sweep`) commands until they are all deleted.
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
    Error::not_applied(ErrorKind::Internal, "the result does not match the command").with_outcome(Outcome::Unknown)
}

/// Adapts the error from one request of a call that sends several. If other requests may already have taken effect
/// (`has_changed`), the error is changed to report an unknown outcome.
fn partial_failure(error: Error, has_changed: bool) -> Error {
    if !has_changed || error.outcome() == Outcome::Unknown {
        return error;
    }
    Error::not_applied(error.kind(), format!("{}; the call was partly applied, and can be retried", error.message()))
        .with_outcome(Outcome::Unknown)
}

/// Converts a duration option to a `Ttl`, rounding up to whole milliseconds. `what` names the option in the error for
/// an out-of-range value.
fn time_of(what: &str, time: Duration) -> Result<types::Ttl> {
    crate::model::operation::ttl_of(time)
        .map_err(|_| invalid(format!("{what} must be between 1 millisecond and 100 years")))
}
