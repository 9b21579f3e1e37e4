//! The topic step of a transaction, its result, and the errors returned when a shard rejects it.
//!
//! Topics are layered on top of transactions, so the transaction code only accesses this step through the [`TopicStep`]
//! trait.

use std::{any::Any, fmt::Debug, panic::RefUnwindSafe, sync::Arc};

use futures_util::future::BoxFuture;
use kv_core::{
    counter::IncrementError,
    error::Error as CoreError,
    refusal::Refusal,
    topic::{GROUPS_MAX, Partition, Publication, TopicCommand, TopicResult},
};
use tokio::time::Instant;

use crate::model::error::{Error, ErrorKind, Result};

/// The part of a transaction that operates on a topic, such as a publish or an acknowledgement. The command sent to the
/// shard is rebuilt for each attempt, because a retried publish may go to a different partition.
pub(crate) trait TopicStep: Any + Debug + Send + Sync + RefUnwindSafe {
    /// Merges this topic operation with the one that the transaction already contains (`earlier`). A transaction can
    /// only carry a single topic operation.
    fn combine_after(self, earlier: Arc<dyn TopicStep>) -> Result<Self>
    where
        Self: Sized;

    /// Builds the topic command for the transaction's next attempt. `full` lists the partitions that rejected an
    /// earlier attempt because they were full.
    fn command<'a>(&'a self, full: &'a [Partition], deadline: Instant) -> BoxFuture<'a, Result<TopicCommand>>;

    /// Handles a shard's rejection of `command`. Returns `Ok` if the transaction should be retried.
    fn handle_rejection<'a>(
        &'a self,
        command: &'a TopicCommand,
        refusal: Refusal,
        full: &'a mut Vec<Partition>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>>;

    /// Returns whether a transaction failed with `error` because the shard rejected this topic operation.
    fn has_caused(&self, error: &Error) -> bool;
}

/// The location of a published message within its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// The partition that the message was published to.
    pub partition: u32,
    /// The message's offset in its partition. For a batch, this is the first message's offset, and the other messages
    /// follow it.
    pub offset: u64,
    /// Whether the message is delayed. When it becomes due, it is assigned `offset` or a higher offset.
    pub is_delayed: bool,
    /// Whether an earlier publish had the same deduplication id. If so, nothing new was stored, and the other fields
    /// describe the earlier publish.
    pub is_duplicate: bool,
}

pub(super) fn published(command: &TopicCommand, result: &TopicResult) -> Option<Published> {
    let Publication { offset, is_delayed, is_duplicate } = match *result {
        TopicResult::Appended(offset) => Publication { offset, is_delayed: false, is_duplicate: false },
        TopicResult::Published(publication) => publication,
        _ => return None,
    };
    Some(Published { partition: command.partition.name().1, offset, is_delayed, is_duplicate })
}

impl Error {
    /// Converts a shard's rejection of a transaction into an error. If the transaction used a topic, pass the topic's
    /// name in `topic` for the error message.
    pub(crate) fn of_refusal(refusal: Refusal, topic: &str) -> Self {
        let (kind, message) = match refusal {
            Refusal::NoNumber => return CoreError::from(IncrementError::NoNumber).into(),
            Refusal::Overflow => return CoreError::from(IncrementError::Overflow).into(),
            Refusal::NoTopic => {
                (ErrorKind::NotFound, "was deleted; a new topic of that name has none of its messages".to_owned())
            }
            Refusal::Damaged => (
                ErrorKind::Invalid,
                format!("is corrupt: other data was written under topics/{topic}/; delete the topic, or restore it"),
            ),
            Refusal::Full => (ErrorKind::Full, "is full; wait for its consumers, or raise its limits".to_owned()),
            Refusal::NeverFits => (
                ErrorKind::Invalid,
                "has lower limits than this publish alone needs; send less, or raise them".to_owned(),
            ),
            Refusal::Again => {
                (ErrorKind::Timeout, "was still deleting old messages at the deadline; try again".to_owned())
            }
            Refusal::Late => (
                ErrorKind::Conflict,
                "has already settled this delivery, or has taken it back after its visibility timeout; extend the \
                 timeout for long jobs"
                    .to_owned(),
            ),
            Refusal::TooManyGroups => {
                (ErrorKind::Invalid, format!("has {GROUPS_MAX} groups already; remove one first"))
            }
            Refusal::NoGroup => (ErrorKind::NotFound, "has no such group".to_owned()),
        };
        Self::not_applied(kind, format!("the topic {topic} {message}"))
    }
}
