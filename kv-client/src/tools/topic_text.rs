//! The text form of topic options and the JSON form of a topic's status, shared by the command line and the HTTP API.
//!
//! This module only defines the JSON structure, and leaves serialization to its callers. With the default features the
//! library must not link `serde_json`, for the reason given in `bin/kv/main.rs`.

use std::{
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use kv_common::text::{self, millis};
use serde::Serialize;

use crate::api::topics::{GroupStatus, PartitionStatus, TopicStatus, WhenFull};

/// A limit, or `None` for unlimited (written `none`). This alias is needed because clap gives a literal
/// `Option<Option<T>>` a special meaning.
pub type Limit<T> = Option<T>;

fn or_none<T>(text: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Result<Limit<T>, String> {
    match text.trim() {
        text if text.eq_ignore_ascii_case("none") => Ok(None),
        text => read(text).map(Some).map_err(|why| format!("{why}; `none` stands for no limit")),
    }
}

fn positive<T: FromStr + Default + PartialOrd>(text: &str) -> Option<T> {
    text::pasted::text(text).replace('_', "").parse().ok().filter(|number| *number > T::default())
}

/// Parses a positive integer, or `none` for no limit.
pub fn number_limit<T: FromStr + Default + PartialOrd>(text: &str) -> Result<Limit<T>, String> {
    or_none(text, |text| positive(text).ok_or_else(|| "write a whole number from 1, as in 1000".to_owned()))
}

/// Parses a non-zero byte size, or `none` for no limit.
pub fn size_limit(text: &str) -> Result<Limit<u64>, String> {
    or_none(text, |text| {
        let bytes = text::size(text).ok().filter(|bytes| *bytes > 0);
        bytes.ok_or_else(|| "write a whole number from 1 with B, KiB, MiB, GiB or TiB, as in 64MiB".to_owned())
    })
}

/// Parses a maximum age as a duration, or `none` for no limit.
pub fn age_limit(text: &str) -> Result<Limit<Duration>, String> {
    or_none(text, text::ttl)
}

/// Parses a backoff range such as `1s..10m` into its initial and maximum delay. A single duration is used for both.
pub fn backoff(typed: &str) -> Result<(Duration, Duration), String> {
    const EXAMPLE: &str = "a backoff looks like 1s..10m";
    let pause = |pause: &str| text::duration(pause).map_err(|why| format!("{why}; {EXAMPLE}"));
    let typed = text::pasted::text(typed);

    // Treat a third dot as part of the range separator, unless it could equally well start a fraction.
    if typed.contains("....") || (typed.starts_with('.') && typed.contains("...")) {
        return Err(format!("write two dots between the times, and a 0 before a fraction; {EXAMPLE}"));
    }
    if let Some((min, max)) = typed.split_once("...").or_else(|| typed.split_once("..")) {
        return Ok((pause(min)?, pause(max)?));
    }

    // `1m 30s` is a single duration, but `1s 10m` is surely meant as a range rather than a sum.
    if let Some((first, second)) = typed.split_once(' ')
        && matches!((pause(first), pause(second)), (Ok(first), Ok(second)) if first < second)
    {
        return Err(format!("write two dots between the times; {EXAMPLE}"));
    }
    let both = pause(&typed)?;
    Ok((both, both))
}

/// Parses the policy for publishing to a full topic: `refuse` or `drop-oldest`.
pub fn when_full(text: &str) -> Result<WhenFull, String> {
    let plain = text.trim().to_ascii_lowercase().replace('_', "-");
    let known = [WhenFull::Refuse, WhenFull::DropOldest].into_iter().find(|known| when_full_name(*known) == plain);
    known.ok_or_else(|| "write refuse or drop-oldest".to_owned())
}

/// Returns the policy's name, as parsed by [`when_full`].
#[must_use]
pub fn when_full_name(when_full: WhenFull) -> &'static str {
    match when_full {
        WhenFull::Refuse => "refuse",
        WhenFull::DropOldest => "drop-oldest",
    }
}

/// Converts a timestamp to milliseconds since the Unix epoch.
#[must_use]
pub fn time_ms(time: Option<SystemTime>) -> Option<u64> {
    time?.duration_since(UNIX_EPOCH).ok().map(millis)
}

/// The JSON representation of a topic's status. Scripts depend on its field names.
#[derive(Debug, Serialize)]
pub struct TopicJson {
    name: String,
    queue: bool,
    max_messages: Option<u64>,
    max_bytes: Option<u64>,
    max_age_ms: Option<u64>,
    max_attempts: Option<u32>,
    when_full: &'static str,
    min_backoff_ms: u64,
    max_backoff_ms: u64,
    dedup_window_ms: u64,
    ordered: bool,
    messages: u64,
    delayed: u64,
    partitions: Vec<PartitionJson>,
    groups: Vec<GroupJson>,
}

#[derive(Debug, Serialize)]
struct PartitionJson {
    first: u64,
    next: u64,
    messages: u64,
    bytes: u64,
    dropped: u64,
    delayed: u64,
    delayed_bytes: u64,
    oldest_time_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct GroupJson {
    name: String,
    waiting: u64,
    pending: u64,
    dead: u64,
}

impl TopicJson {
    /// Builds the JSON representation of `status`.
    #[must_use]
    pub fn of(status: &TopicStatus) -> Self {
        let options = &status.options;
        Self {
            name: status.name.clone(),
            queue: options.is_queue,
            max_messages: options.max_messages,
            max_bytes: options.max_bytes,
            max_age_ms: options.max_age.map(millis),
            max_attempts: options.max_attempts,
            when_full: when_full_name(options.when_full),
            min_backoff_ms: millis(options.min_backoff),
            max_backoff_ms: millis(options.max_backoff),
            dedup_window_ms: millis(options.dedup_window),
            ordered: options.is_ordered,
            messages: status.messages(),
            delayed: status.delayed(),
            partitions: status.partitions.iter().map(PartitionJson::of).collect(),
            groups: status.groups().into_iter().map(GroupJson::of).collect(),
        }
    }
}

impl PartitionJson {
    fn of(partition: &PartitionStatus) -> Self {
        Self {
            first: partition.first,
            next: partition.next,
            messages: partition.messages,
            bytes: partition.bytes,
            dropped: partition.dropped,
            delayed: partition.delayed,
            delayed_bytes: partition.delayed_bytes,
            oldest_time_ms: time_ms(partition.oldest),
        }
    }
}

impl GroupJson {
    fn of(group: GroupStatus) -> Self {
        Self { name: group.name, waiting: group.waiting, pending: group.pending, dead: group.dead }
    }
}
