//! Topic configuration options.

use std::time::Duration;

use kv_core::{
    topic::{Extra, Limits, Tuning},
    types::Ttl,
};

use super::{invalid, time_of};
use crate::model::error::Result;

/// Configuration options for a topic. Limits apply to each partition separately, and `None` means unlimited.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct TopicOptions {
    /// Number of partitions, from 1 to 64. It can't be changed after the topic is created.
    pub partitions: u32,
    /// Whether the topic is a queue, which deletes each message once all consumer groups have finished with it.
    pub is_queue: bool,
    /// Maximum number of messages per partition.
    pub max_messages: Option<u64>,
    /// Maximum total size of a partition's messages in bytes. The default is 1 GiB, because a partition can't be split
    /// across shards.
    pub max_bytes: Option<u64>,
    /// How long a message is retained before it is dropped.
    pub max_age: Option<Duration>,
    /// Maximum number of times a message is delivered to a consumer group before that group dead-letters it. The
    /// default is 10.
    pub max_attempts: Option<u32>,
    /// What happens to a publish when the partition is at one of its limits.
    pub when_full: WhenFull,
    /// Consumer groups to create together with the topic. A group that joins a queue later misses any messages that
    /// were already deleted because all other groups had finished with them.
    pub groups: Vec<String>,
    /// The retry delay after a message's first [failed](super::Delivery::fail) attempt, which doubles with each later
    /// failure. The default is 10 seconds.
    pub min_backoff: Duration,
    /// The maximum retry delay after a failed attempt. The default is 10 seconds.
    pub max_backoff: Duration,
    /// How long a partition retains a [deduplication id](super::Publish::id). The default is five minutes, and the
    /// maximum is one day.
    pub dedup_window: Duration,
    /// Whether each group receives a partition's messages one at a time, in order. A failing message then blocks its
    /// partition until it is acknowledged or dead. This can't be changed after the topic is created.
    pub is_ordered: bool,
}

/// What happens to a publish when the partition is at one of its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WhenFull {
    /// Reject the publish with [`ErrorKind::Full`](crate::ErrorKind::Full).
    #[default]
    Refuse,
    /// Drop the oldest messages to free space, whether or not they are settled.
    DropOldest,
}

/// By default, a topic has one partition, retains its messages, and rejects publishes once it holds 1 GiB.
impl Default for TopicOptions {
    fn default() -> Self {
        let limits = Limits { bytes_max: 1 << 30, attempts_max: 10, ..Limits::default() };
        Self::of(1, limits, &Extra::default(), Vec::new())
    }
}

impl TopicOptions {
    /// Returns the default options for a queue: a topic that deletes each message once all consumer groups have
    /// finished with it.
    pub fn queue() -> Self {
        Self { is_queue: true, ..Self::default() }
    }

    /// Sets the number of partitions.
    pub fn partitions(self, partitions: u32) -> Self {
        Self { partitions, ..self }
    }

    /// Sets the maximum number of messages per partition.
    pub fn max_messages(self, messages: u64) -> Self {
        Self { max_messages: Some(messages), ..self }
    }

    /// Sets the maximum total size of each partition's messages in bytes.
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self { max_bytes: Some(bytes), ..self }
    }

    /// Sets how long a message is retained before it is dropped.
    pub fn max_age(self, age: Duration) -> Self {
        Self { max_age: Some(age), ..self }
    }

    /// Sets the maximum number of times a message is delivered to each consumer group.
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: Some(attempts), ..self }
    }

    /// Sets what happens to a publish when the partition is at one of its limits.
    pub fn when_full(self, when_full: WhenFull) -> Self {
        Self { when_full, ..self }
    }

    /// Adds a consumer group to create together with the topic.
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.groups.push(name.into());
        self
    }

    /// Adds several consumer groups to create together with the topic.
    pub fn groups(self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        names.into_iter().fold(self, Self::group)
    }

    /// Sets the exponential backoff for failed messages. The retry delay starts at `min` and doubles with each failure,
    /// up to `max`.
    pub fn backoff(self, min: Duration, max: Duration) -> Self {
        Self { min_backoff: min, max_backoff: max, ..self }
    }

    /// Sets how long a partition retains a deduplication id.
    pub fn dedup_window(self, window: Duration) -> Self {
        Self { dedup_window: window, ..self }
    }

    /// Makes the topic ordered, so that each group receives a partition's messages one at a time, in order.
    pub fn ordered(self) -> Self {
        Self { is_ordered: true, ..self }
    }

    pub(super) fn tuning(&self) -> Result<Tuning> {
        let tuning = Tuning {
            backoff_min: time_of("a backoff delay", self.min_backoff)?,
            backoff_max: time_of("a backoff delay", self.max_backoff)?,
            dedup_window: time_of("", self.dedup_window)
                .map_err(|_| invalid("the deduplication window must be between 1 millisecond and one day"))?,
        };
        tuning.check()?;
        Ok(tuning)
    }

    pub(super) fn limits(&self) -> Result<Limits> {
        if [self.max_messages, self.max_bytes, self.max_attempts.map(u64::from)].contains(&Some(0)) {
            return Err(invalid("a topic limit must be at least 1"));
        }
        Ok(Limits {
            messages_max: self.max_messages.unwrap_or(0),
            bytes_max: self.max_bytes.unwrap_or(0),
            age_max: self.max_age.map(|age| time_of("the maximum age", age)).transpose()?,
            attempts_max: self.max_attempts.unwrap_or(0),
            drops_oldest: self.when_full == WhenFull::DropOldest,
            is_queue: self.is_queue,
        })
    }

    pub(super) fn of(partitions: u32, limits: Limits, extra: &Extra, groups: Vec<String>) -> Self {
        let duration = |time: Ttl| Duration::from_millis(time.millis());
        Self {
            partitions,
            is_queue: limits.is_queue,
            max_messages: Some(limits.messages_max).filter(|most| *most > 0),
            max_bytes: Some(limits.bytes_max).filter(|most| *most > 0),
            max_age: limits.age_max.map(duration),
            max_attempts: Some(limits.attempts_max).filter(|most| *most > 0),
            when_full: if limits.drops_oldest { WhenFull::DropOldest } else { WhenFull::Refuse },
            groups,
            min_backoff: duration(extra.tuning.backoff_min),
            max_backoff: duration(extra.tuning.backoff_max),
            dedup_window: duration(extra.tuning.dedup_window),
            is_ordered: extra.is_ordered,
        }
    }
}
