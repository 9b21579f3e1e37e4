//! The settings of a topic.

use std::time::Duration;

use kv_core::topic::Limits;

use super::{invalid, time_of};
use crate::model::error::Result;

/// The settings of a topic. The limits are those of each partition; `None` stands for no limit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct TopicOptions {
    /// The number of partitions, 1 to 64. It never changes.
    pub partitions: u32,
    /// Whether a message is deleted once all groups have settled it.
    pub is_queue: bool,
    /// Most messages.
    pub max_messages: Option<u64>,
    /// Most bytes of messages. The default is 1 GiB, since no split can divide a partition.
    pub max_bytes: Option<u64>,
    /// A message is dropped after this time.
    pub max_age: Option<Duration>,
    /// A message is dead for a group after so many deliveries; 10 by default.
    pub max_attempts: Option<u32>,
    /// The fate of a publish at a limit.
    pub when_full: WhenFull,
    /// Groups that exist from the start. A group that joins a queue later misses all that the others have settled.
    pub groups: Vec<String>,
}

/// The fate of a publish to a partition that is at a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WhenFull {
    /// It fails with [`ErrorKind::Full`](crate::ErrorKind::Full).
    #[default]
    Refuse,
    /// It pushes the oldest messages out, settled or not.
    DropOldest,
}

/// One partition that keeps its messages, and refuses more at 1 GiB.
impl Default for TopicOptions {
    fn default() -> Self {
        Self::of(1, Limits { bytes_max: 1 << 30, attempts_max: 10, ..Limits::default() }, Vec::new())
    }
}

impl TopicOptions {
    /// The defaults, for a topic that deletes each message once all groups have settled it.
    pub fn queue() -> Self {
        Self { is_queue: true, ..Self::default() }
    }

    /// Sets the number of partitions.
    pub fn partitions(self, partitions: u32) -> Self {
        Self { partitions, ..self }
    }

    /// Limits the messages of each partition.
    pub fn max_messages(self, messages: u64) -> Self {
        Self { max_messages: Some(messages), ..self }
    }

    /// Limits the bytes of each partition.
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self { max_bytes: Some(bytes), ..self }
    }

    /// Drops each message after this time.
    pub fn max_age(self, age: Duration) -> Self {
        Self { max_age: Some(age), ..self }
    }

    /// Limits the deliveries of a message to one group.
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: Some(attempts), ..self }
    }

    /// Sets the fate of a publish at a limit.
    pub fn when_full(self, when_full: WhenFull) -> Self {
        Self { when_full, ..self }
    }

    /// Adds a group that exists from the start.
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.groups.push(name.into());
        self
    }

    pub(super) fn limits(&self) -> Result<Limits> {
        if [self.max_messages, self.max_bytes, self.max_attempts.map(u64::from)].contains(&Some(0)) {
            return Err(invalid("a limit of a topic is at least 1"));
        }
        Ok(Limits {
            messages_max: self.max_messages.unwrap_or(0),
            bytes_max: self.max_bytes.unwrap_or(0),
            age_max: self.max_age.map(|age| time_of("the greatest age", age)).transpose()?,
            attempts_max: self.max_attempts.unwrap_or(0),
            drops_oldest: self.when_full == WhenFull::DropOldest,
            is_queue: self.is_queue,
        })
    }

    pub(super) fn of(partitions: u32, limits: Limits, groups: Vec<String>) -> Self {
        Self {
            partitions,
            is_queue: limits.is_queue,
            max_messages: Some(limits.messages_max).filter(|most| *most > 0),
            max_bytes: Some(limits.bytes_max).filter(|most| *most > 0),
            max_age: limits.age_max.map(|age| Duration::from_millis(age.millis())),
            max_attempts: Some(limits.attempts_max).filter(|most| *most > 0),
            when_full: if limits.drops_oldest { WhenFull::DropOldest } else { WhenFull::Refuse },
            groups,
        }
    }
}
