//! A message, as its readers get it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_core::{
    topic::Partition,
    types::{Entry, Key},
};
use kv_proto::convert::message_from_value;

use crate::model::{error::Result, value::text};

/// The year 10000 begins here. A publisher may name any time, and few programs can print a later one.
const TIME_MILLIS_END: u64 = 253_402_300_800_000;

/// A message of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Its partition, from 0.
    pub partition: u32,
    /// Its place in the partition, from 0.
    pub offset: u64,
    /// The key that chose its partition.
    pub key: Option<Bytes>,
    /// Its content.
    pub value: Bytes,
    /// When it was published, or a delayed one was due, by the publisher's clock.
    pub time: Option<SystemTime>,
    /// Of a [dead](super::Group::dead) message: why its last attempt has failed, if its consumer has said so.
    pub reason: Option<String>,
    home: Partition,
}

impl Message {
    /// Its value as text.
    ///
    /// # Errors
    /// `Invalid` if that is no UTF-8.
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

/// The time of a message; `None` if it has none that can be printed.
pub(super) fn date_of(time_ms: u64) -> Option<SystemTime> {
    (1..TIME_MILLIS_END).contains(&time_ms).then(|| UNIX_EPOCH + Duration::from_millis(time_ms))
}
