//! The settings of a topic.

use std::time::Duration;

use kv_core::{
    topic::{Extra, Limits, Tuning},
    types::Ttl,
};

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
    /// The pause after the first [failed](super::Delivery::fail) attempt; 10 seconds by default. It doubles with each
    /// further one. Another value here or in the following options needs a cluster at level 4.
    pub min_backoff: Duration,
    /// The longest such pause; 10 seconds by default.
    pub max_backoff: Duration,
    /// The time for which a partition remembers a [deduplication id](super::Publish::id): five minutes by default, and at
    /// most a day.
    pub dedup_window: Duration,
    /// Whether a group gets the messages of each partition one at a time, in their order. A message that fails then
    /// holds up its partition until it is done or dead. It never changes.
    pub is_ordered: bool,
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
        let limits = Limits { bytes_max: 1 << 30, attempts_max: 10, ..Limits::default() };
        Self::of(1, limits, &Extra::default(), Vec::new())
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

    /// Adds several such groups.
    pub fn groups(self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        names.into_iter().fold(self, Self::group)
    }

    /// Sets the pause after a failed attempt: `min` at first, and twice as long each time up to `max`.
    pub fn backoff(self, min: Duration, max: Duration) -> Self {
        Self { min_backoff: min, max_backoff: max, ..self }
    }

    /// Sets the time for which a deduplication id is remembered.
    pub fn dedup_window(self, window: Duration) -> Self {
        Self { dedup_window: window, ..self }
    }

    /// Gives each group the messages of a partition one at a time, in their order.
    pub fn ordered(self) -> Self {
        Self { is_ordered: true, ..self }
    }

    pub(super) fn tuning(&self) -> Result<Tuning> {
        let tuning = Tuning {
            backoff_min: time_of("a pause of the backoff", self.min_backoff)?,
            backoff_max: time_of("a pause of the backoff", self.max_backoff)?,
            dedup_window: time_of("", self.dedup_window)
                .map_err(|_| invalid("the window of deduplication is between 1 millisecond and one day"))?,
        };
        tuning.check()?;
        Ok(tuning)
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
