//! A message, as its readers get it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_core::types::Entry;
use kv_proto::convert::message_from_value;

/// The year 10000 begins here. A publisher may name any time, and few programs can print a later one.
const TIME_MILLIS_END: u64 = 253_402_300_800_000;

/// A message of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// Its partition, from 0.
    pub partition: u32,
    /// Its place in the partition, from 0.
    pub offset: u64,
    /// The key that chose its partition.
    pub key: Option<Bytes>,
    /// Its content.
    pub value: Bytes,
    /// When it was published, by the publisher's clock.
    pub time: Option<SystemTime>,
}

impl Message {
    pub(super) fn of(partition: usize, offset: u64, entry: &Entry) -> Self {
        let stored = message_from_value(entry.value.as_bytes());
        let time =
            (1..TIME_MILLIS_END).contains(&stored.time_ms).then(|| UNIX_EPOCH + Duration::from_millis(stored.time_ms));
        let key = Some(stored.key).filter(|key| !key.is_empty());
        Self { partition: partition as u32, offset, key, value: stored.value, time }
    }
}
