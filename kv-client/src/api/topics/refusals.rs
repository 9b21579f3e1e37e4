//! Errors for topic commands that a partition rejected.

use kv_core::{refusal::Refusal, topic::TopicCommand};

use super::Topic;
use crate::model::{
    error::{Error, ErrorKind},
    poison::lock,
};

impl Topic {
    /// Converts a partition's rejection into an error. If the topic was deleted, also clears the cached layout, so that
    /// the next call can find a recreated topic with the same name.
    pub(super) fn refusal_error(&self, refusal: Refusal) -> Error {
        lock(&self.0.layout).take_if(|_| refusal == Refusal::NoTopic);
        Error::of_refusal(refusal, self.name())
    }

    /// Builds the error for an attempt to settle a delivery whose topic id doesn't match this topic.
    pub(super) fn foreign_delivery_error(&self) -> Error {
        let name = self.name();
        let message =
            format!("this delivery belongs to another topic, or the topic {name} was deleted since; check the name");
        Error::not_applied(ErrorKind::NotFound, message)
    }

    /// Builds a detailed `Full` error for a partition, which names the likely cause, such as the group with the largest
    /// backlog. Returns `None` if the partition's status can't be read.
    pub(super) async fn partition_full_error(&self, command: &TopicCommand) -> Option<Error> {
        let head = self.head(&command.partition, command.topic_id).await.ok()?;
        let extra = self.extra(&command.partition, command.topic_id).await.ok()?;
        let groups = if head.limits.is_queue {
            self.status_of(&command.partition, &head, &extra).await.ok()?.groups
        } else {
            Vec::new()
        };

        let advice = match groups.iter().max_by_key(|group| group.waiting + group.pending + group.dead) {
            _ if extra.delayed.count > head.stored.count() + extra.parked.count => {
                format!("{} of its messages are delayed; wait until they are due", extra.delayed.count)
            }
            Some(group) => format!(
                "its slowest group is {}, with {} waiting, {} pending and {} dead; let it catch up or remove it",
                group.name, group.waiting, group.pending, group.dead
            ),
            None if head.limits.is_queue => "it has no group; start a consumer".to_owned(),
            None => "it is not a queue, so consuming frees no space; let it drop the oldest messages".to_owned(),
        };
        let (topic, number) = command.partition.name();
        let message = format!("partition {number} of the topic {topic} is full: {advice}, or raise the limits");
        Some(Error::not_applied(ErrorKind::Full, message))
    }
}
