//! The options of commands on topics, and the lines that people read of them.

use std::{str::FromStr, time::Duration};

use super::{shown, time_left};
use crate::{
    admin::format::{count, size},
    api::topics::{Message, Received, Start, TopicOptions, TopicStatus, WhenFull},
};

/// Creates a topic.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Create {
    /// Its name: 1 to 128 of A-Z, a-z, 0-9, '.', '_' and '-'
    pub topic: String,
    /// Partitions, 1 to 64; each keeps the order of its messages, and their number never changes
    #[arg(long, value_name = "N", default_value = "1")]
    pub partitions: u32,
    /// Delete each message once all groups have settled it
    #[arg(long)]
    pub queue: bool,
    /// Groups that exist from the start; one that joins a queue later misses all that the others have settled
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub group: Vec<String>,
    /// Its limits.
    #[command(flatten)]
    pub limits: Limits,
}

impl Create {
    /// The options of the new topic.
    pub fn options(&self) -> TopicOptions {
        let (partitions, is_queue, groups) = (self.partitions, self.queue, self.group.clone());
        self.limits.over(TopicOptions { partitions, is_queue, groups, ..TopicOptions::default() })
    }
}

/// A limit, or `none`. It has a name because clap gives a nested `Option` a meaning of its own.
pub type Limit<T> = Option<T>;

/// The limits that a command sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Limits {
    /// Most messages of each partition, or none; a new topic has none
    #[arg(long, value_name = "N", value_parser = number_limit::<u64>)]
    pub max_messages: Option<Limit<u64>>,
    /// Most bytes of each partition, as in 64MiB, or none; a new topic has 1GiB
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    pub max_bytes: Option<Limit<u64>>,
    /// Drop each message after this time, or none; a new topic has none
    #[arg(long, value_name = "DURATION", value_parser = age_limit)]
    pub max_age: Option<Limit<Duration>>,
    /// A message is dead for a group after so many deliveries, or none; a new topic has 10
    #[arg(long, value_name = "N", value_parser = number_limit::<u32>)]
    pub max_attempts: Option<Limit<u32>>,
    /// At a limit: refuse new messages, as a new topic does, or drop-oldest
    #[arg(long, value_name = "POLICY", value_parser = when_full)]
    pub when_full: Option<WhenFull>,
}

impl Limits {
    /// These limits in place of those of the options.
    pub fn over(&self, options: TopicOptions) -> TopicOptions {
        TopicOptions {
            max_messages: self.max_messages.unwrap_or(options.max_messages),
            max_bytes: self.max_bytes.unwrap_or(options.max_bytes),
            max_age: self.max_age.unwrap_or(options.max_age),
            max_attempts: self.max_attempts.unwrap_or(options.max_attempts),
            when_full: self.when_full.unwrap_or(options.when_full),
            ..options
        }
    }
}

/// Follows a topic.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Subscribe {
    /// The topic
    pub topic: String,
    /// start, now, or the position at which an earlier subscriber has ended
    #[arg(long, value_name = "POSITION", default_value = "now")]
    pub from: Start,
}

fn or_none<T>(text: &str, read: impl FnOnce(&str) -> Result<T, String>) -> Result<Limit<T>, String> {
    match text.trim() {
        text if text.eq_ignore_ascii_case("none") => Ok(None),
        text => read(text).map(Some).map_err(|why| format!("{why}; `none` stands for no limit")),
    }
}

fn positive<T: FromStr + Default + PartialOrd>(text: &str) -> Option<T> {
    text.trim().replace('_', "").parse().ok().filter(|number| *number > T::default())
}

/// Reads a number from 1, or `none`.
pub fn number_limit<T: FromStr + Default + PartialOrd>(text: &str) -> Result<Limit<T>, String> {
    or_none(text, |text| positive(text).ok_or_else(|| "write a whole number from 1, as in 1000".to_owned()))
}

/// Reads a size from 1, or `none`.
pub fn size_limit(text: &str) -> Result<Limit<u64>, String> {
    or_none(text, |text| {
        let bytes = crate::text::size(text).ok().filter(|bytes| *bytes > 0);
        bytes.ok_or_else(|| "write a whole number from 1 with B, KiB, MiB, GiB or TiB, as in 64MiB".to_owned())
    })
}

/// Reads a time, or `none`.
pub fn age_limit(text: &str) -> Result<Limit<Duration>, String> {
    or_none(text, super::ttl)
}

/// Reads the fate of a publish at a limit.
pub fn when_full(text: &str) -> Result<WhenFull, String> {
    let plain = text.trim().to_ascii_lowercase().replace('_', "-");
    let known = [WhenFull::Refuse, WhenFull::DropOldest].into_iter().find(|known| when_full_name(*known) == plain);
    known.ok_or_else(|| "write refuse or drop-oldest".to_owned())
}

/// The word that [`when_full`] reads.
#[must_use]
pub fn when_full_name(when_full: WhenFull) -> &'static str {
    match when_full {
        WhenFull::Refuse => "refuse",
        WhenFull::DropOldest => "drop-oldest",
    }
}

/// The line for people.
#[must_use]
pub fn message_line(message: &Message) -> String {
    let key = message.key.as_ref().map(|key| format!("key {}  ", shown(key))).unwrap_or_default();
    format!("partition {}  offset {}  {key}{}", message.partition, message.offset, shown(&message.value))
}

/// The same for any item of a subscriber.
#[must_use]
pub fn received_line(received: &Received) -> String {
    match received {
        Received::Message(message) => message_line(message),
        Received::Dropped { partition, count: gone } => {
            format!("partition {partition} no longer stores the next {}", count(*gone, "message"))
        }
    }
}

/// The state of a topic for people: its settings, then a line for each partition and each group.
#[must_use]
pub fn status_lines(status: &TopicStatus) -> Vec<String> {
    let (options, limit) = (&status.options, |limit: Option<String>| limit.unwrap_or_else(|| "none".to_owned()));
    let kind = if options.is_queue { "queue" } else { "topic" };
    let mut lines = vec![
        format!("{kind} {}  {}", status.name, count(status.messages(), "message")),
        format!(
            "max-messages {}  max-bytes {}  max-age {}  max-attempts {}  when-full {}",
            limit(options.max_messages.map(|most| most.to_string())),
            limit(options.max_bytes.map(size)),
            time_left(options.max_age),
            limit(options.max_attempts.map(|most| most.to_string())),
            when_full_name(options.when_full)
        ),
    ];
    lines.extend(status.partitions.iter().enumerate().map(|(number, partition)| {
        let age = time_left(partition.oldest.map(|time| time.elapsed().unwrap_or_default()));
        let stored = format!("{}  {}", count(partition.messages, "message"), size(partition.bytes));
        format!(
            "partition {number}  {stored}  oldest {age}  next offset {}  {} dropped",
            partition.next, partition.dropped
        )
    }));
    lines.extend(status.groups().iter().map(|group| {
        format!("group {}  {} waiting  {} pending  {} dead", group.name, group.waiting, group.pending, group.dead)
    }));
    lines
}
