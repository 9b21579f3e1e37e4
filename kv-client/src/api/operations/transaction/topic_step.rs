//! The step of a transaction that is on a topic, its result, and the errors for its refusals.
//!
//! Topics are built on transactions, so a transaction knows this step only as a [`TopicStep`].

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

/// The step of a transaction on a topic. Its command is made for each try, because a publish may change its partition.
pub(crate) trait TopicStep: Any + Debug + Send + Sync + RefUnwindSafe {
    /// The transaction's earlier step and this one, as one step.
    fn combine_after(self, earlier: Arc<dyn TopicStep>) -> Result<Self>
    where
        Self: Sized;

    /// Its command. These partitions have refused it as full.
    fn command<'a>(&'a self, full: &'a [Partition], deadline: Instant) -> BoxFuture<'a, Result<TopicCommand>>;

    /// Takes the refusal of its command. `Ok` if the transaction is to be sent again.
    fn handle_rejection<'a>(
        &'a self,
        command: &'a TopicCommand,
        refusal: Refusal,
        full: &'a mut Vec<Partition>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>>;

    /// Whether this error is the refusal of its command.
    fn has_caused(&self, error: &Error) -> bool;
}

/// The place of a published message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Published {
    /// Its partition.
    pub partition: u32,
    /// Its offset. The further messages of a batch follow it.
    pub offset: u64,
    /// Whether it waits for its delay. It will get this offset or a higher one.
    pub is_delayed: bool,
    /// Whether an earlier publish had the same id. This is the place of that one, and nothing new is stored.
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
    /// The error for a refused transaction, which may have had a command on this topic.
    pub(crate) fn of_refusal(refusal: Refusal, topic: &str) -> Self {
        let (kind, message) = match refusal {
            Refusal::NoNumber => return CoreError::from(IncrementError::NoNumber).into(),
            Refusal::Overflow => return CoreError::from(IncrementError::Overflow).into(),
            Refusal::NoTopic => (ErrorKind::NotFound, "was deleted; a new topic of that name has none of its messages".to_owned()),
            Refusal::Damaged => (
                ErrorKind::Invalid,
                format!("is damaged: somebody has written other data below topics/{topic}/; delete the topic, or restore it"),
            ),
            Refusal::Full => (ErrorKind::Full, "is full; wait for its consumers, or raise its limits".to_owned()),
            Refusal::NeverFits => (ErrorKind::Invalid, "has lower limits than this publish alone needs; send less, or raise them".to_owned()),
            Refusal::Again => (ErrorKind::Timeout, "was still deleting old messages at the deadline; try again".to_owned()),
            Refusal::Late => (
                ErrorKind::Conflict,
                "has settled this delivery already, or has taken it back after its visibility time; extend that time for long work".to_owned(),
            ),
            Refusal::TooManyGroups => (ErrorKind::Invalid, format!("has {GROUPS_MAX} groups already; remove one first")),
            Refusal::NoGroup => (ErrorKind::NotFound, "has no such group".to_owned()),
        };
        Self::not_applied(kind, format!("the topic {topic} {message}"))
    }
}
