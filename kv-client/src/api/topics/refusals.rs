//! The errors for the refusals of a partition.

use kv_core::{
    counter::NotCounted,
    error::Error as CoreError,
    refusal::Refusal,
    topic::{GROUPS_MAX, TopicCommand},
};

use super::Topic;
use crate::model::{
    error::{Error, ErrorKind},
    poison::lock,
};

impl Error {
    /// The error for a refused transaction, which may have had a command on this topic.
    pub(crate) fn of_refusal(refusal: Refusal, topic: &str) -> Self {
        let (kind, message) = match refusal {
            Refusal::NoNumber => return CoreError::from(NotCounted::NoNumber).into(),
            Refusal::Overflow => return CoreError::from(NotCounted::Overflow).into(),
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

impl Topic {
    /// The error for a refusal. After a deletion the next call looks for a new topic of this name.
    pub(super) fn refused(&self, refusal: Refusal) -> Error {
        lock(&self.0.layout).take_if(|_| refusal == Refusal::NoTopic);
        Error::of_refusal(refusal, self.name())
    }

    /// The error for a verdict on a delivery that has the id of another topic.
    pub(super) fn foreign_delivery(&self) -> Error {
        let name = self.name();
        let message =
            format!("this delivery is of another topic, or the topic {name} was deleted since; check the name");
        Error::not_applied(ErrorKind::NotFound, message)
    }

    /// The error for a full partition, with the group that keeps most of its messages.
    pub(super) async fn why_full(&self, command: &TopicCommand) -> Option<Error> {
        let head = self.head(&command.partition, command.topic_id).await.ok()?;
        let extra = self.extra(&command.partition, command.topic_id).await.ok()?;
        let groups = if head.limits.is_queue {
            self.groups_of(&command.partition, &head, &extra).await.ok()?
        } else {
            Vec::new()
        };

        let advice = match groups.iter().max_by_key(|group| group.waiting + group.pending + group.dead) {
            _ if extra.delayed.count > head.stored.count() + extra.parked.count => {
                format!("{} of its messages are delayed; wait until they are due", extra.delayed.count)
            }
            Some(group) => format!(
                "its slowest group is {}, with {} waiting, {} pending and {} dead; let that catch up or remove it",
                group.name, group.waiting, group.pending, group.dead
            ),
            None if head.limits.is_queue => "it has no group; start a consumer".to_owned(),
            None => "it is no queue, so consumers free nothing; let it drop the oldest".to_owned(),
        };
        let (topic, number) = command.partition.name();
        let message = format!("partition {number} of the topic {topic} is full: {advice}, or raise the limits");
        Some(Error::not_applied(ErrorKind::Full, message))
    }
}
