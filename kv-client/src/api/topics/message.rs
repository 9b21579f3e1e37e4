//! Topic messages as seen by consumers and subscribers.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_core::{
    topic::Partition,
    types::{Entry, Key},
};
use kv_proto::convert::message_from_value;

use crate::model::{error::Result, value::text};

/// The start of the year 10000, in milliseconds since the Unix epoch. Message timestamps at or after this time are
/// ignored, because publishers can supply arbitrary timestamps and few programs can format such dates.
const TIME_MILLIS_END: u64 = 253_402_300_800_000;

/// A message read from a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The message's zero-based partition number.
    pub partition: u32,
    /// The message's zero-based position in its partition.
    pub offset: u64,
    /// The key that determined the message's partition, if it has one.
    pub key: Option<Bytes>,
    /// The message payload.
    pub value: Bytes,
    /// The time at which the message was published, according to the publisher's clock. For a delayed message, this is
    /// the time at which it became due.
    pub time: Option<SystemTime>,
    /// For a [dead](super::Group::dead) message, the reason its last attempt failed, if the consumer gave one.
    pub reason: Option<String>,
    home: Partition,
}

impl Message {
    /// Returns the message's value as a string.
    ///
    /// # Errors
    /// Fails with `Invalid` if the value is not valid UTF-8.
    pub fn text(&self) -> Result<&str> {
        text(Some(self.stored_key().as_bytes()), &self.value)
    }

    pub(super) fn stored_key(&self) -> Key {
        self.home.message(self.offset)
    }

    pub(super) fn of(home: &Partition, offset: u64, entry: &Entry) -> Self {
        let stored = message_from_value(entry.value.as_bytes());
        let time = date_of(stored.time_ms);
        let key = Some(stored.key).filter(|key| !key.is_empty());
        Self { partition: home.name().1, home: home.clone(), offset, key, value: stored.value, time, reason: None }
    }
}

/// Converts a message's timestamp in Unix milliseconds to a `SystemTime`. Returns `None` if the timestamp is unset (0)
/// or after the year 9999.
pub(super) fn date_of(time_ms: u64) -> Option<SystemTime> {
    (1..TIME_MILLIS_END).contains(&time_ms).then(|| UNIX_EPOCH + Duration::from_millis(time_ms))
}
