//! Command-line options for topic commands, and their human-readable output.

use std::time::Duration;

use kv_common::text;

use super::{shown, time_left};
use crate::{
    admin::format::{count, size},
    api::topics::{Message, Published, Received, Start, TopicOptions, TopicStatus, WhenFull},
    tools::topic_text::{Limit, age_limit, backoff, number_limit, size_limit, when_full, when_full_name},
};

/// Creates a topic.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Create {
    /// The topic's name: 1 to 128 characters from A-Z, a-z, 0-9, '.', '_' and '-'
    pub topic: String,
    /// Number of partitions, from 1 to 64; each keeps its messages in order, and the number can't be changed later
    #[arg(long, value_name = "N", default_value = "1", value_parser = text::number::<u32>)]
    pub partitions: u32,
    /// Delete each message once all groups have acknowledged or discarded it
    #[arg(long)]
    pub queue: bool,
    /// Consumer groups to create with the topic; a group added to a queue later misses the messages that the other
    /// groups have already acknowledged or discarded
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub group: Vec<String>,
    /// Deliver each partition's messages to a group one at a time, in order; a failing message blocks those behind it
    #[arg(long)]
    pub ordered: bool,
    /// The limits for the new topic.
    #[command(flatten)]
    pub limits: Limits,
}

impl Create {
    /// Returns the options with which to create the topic.
    pub fn options(&self) -> TopicOptions {
        self.limits.over(TopicOptions {
            partitions: self.partitions,
            is_queue: self.queue,
            groups: self.group.clone(),
            is_ordered: self.ordered,
            ..TopicOptions::default()
        })
    }
}

/// Topic limits that can be set on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Limits {
    /// Maximum number of messages per partition, or none (the default for a new topic)
    #[arg(long, value_name = "N", value_parser = number_limit::<u64>)]
    pub max_messages: Option<Limit<u64>>,
    /// Maximum size of each partition, such as 64MiB, or none; the default for a new topic is 1GiB
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    pub max_bytes: Option<Limit<u64>>,
    /// Drop messages older than this, or none (the default for a new topic)
    #[arg(long, value_name = "DURATION", value_parser = age_limit)]
    pub max_age: Option<Limit<Duration>>,
    /// Number of deliveries after which a message moves to the group's dead-letter queue, or none; the default for a
    /// new topic is 10
    #[arg(long, value_name = "N", value_parser = number_limit::<u32>)]
    pub max_attempts: Option<Limit<u32>>,
    /// What to do when a limit is reached: refuse (the default for a new topic) or drop-oldest
    #[arg(long, value_name = "POLICY", value_parser = when_full)]
    pub when_full: Option<WhenFull>,
    /// Retry delay after a failed delivery, doubling from MIN up to MAX, such as 1s..10m; the default for a new topic
    /// is 10s..10s
    #[arg(long, value_name = "MIN..MAX", value_parser = backoff)]
    pub backoff: Option<(Duration, Duration)>,
    /// How long publish ids are kept for deduplication, at most one day; the default for a new topic is 5m
    #[arg(long, value_name = "DURATION", value_parser = text::duration)]
    pub dedup_window: Option<Duration>,
}

impl Limits {
    /// Returns `options`, overridden by the limits that were given on the command line.
    pub fn over(&self, options: TopicOptions) -> TopicOptions {
        let (min_backoff, max_backoff) = self.backoff.unwrap_or((options.min_backoff, options.max_backoff));
        TopicOptions {
            min_backoff,
            max_backoff,
            dedup_window: self.dedup_window.unwrap_or(options.dedup_window),
            max_messages: self.max_messages.unwrap_or(options.max_messages),
            max_bytes: self.max_bytes.unwrap_or(options.max_bytes),
            max_age: self.max_age.unwrap_or(options.max_age),
            max_attempts: self.max_attempts.unwrap_or(options.max_attempts),
            when_full: self.when_full.unwrap_or(options.when_full),
            ..options
        }
    }
}

/// Subscribes to a topic.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Subscribe {
    /// The topic to subscribe to
    pub topic: String,
    /// Where to start: start, now, last:N, offset:N, time:2027-01-31T08:00Z, ago:15m, or the position at which an
    /// earlier subscriber stopped
    #[arg(long, value_name = "POSITION", default_value = "now")]
    pub from: Start,
}

/// Formats a topic message as a human-readable line.
#[must_use]
pub fn message_line(message: &Message) -> String {
    let key = message.key.as_ref().map_or_default(|key| format!("key {}  ", shown(key)));
    let reason = message.reason.as_ref().map(|reason| format!("reason \"{}\"  ", shown(reason.as_bytes())));
    let reason = reason.unwrap_or_default();
    format!("partition {}  offset {}  {reason}{key}{}", message.partition, message.offset, shown(&message.value))
}

/// Formats the result of a publish as a human-readable line.
#[must_use]
pub fn published_line(published: &Published) -> String {
    let place = if published.is_delayed { "delayed".to_owned() } else { format!("offset {}", published.offset) };
    let duplicate = if published.is_duplicate { "  published before with this id" } else { "" };
    format!("partition {}  {place}{duplicate}", published.partition)
}

/// Formats an item received by a subscriber, either a message or a notice of dropped messages, as a human-readable
/// line.
#[must_use]
pub fn received_line(received: &Received) -> String {
    match received {
        Received::Message(message) => message_line(message),
        Received::Dropped { partition, count: gone } => {
            format!("partition {partition} no longer stores the next {}", count(*gone, "message"))
        }
    }
}

/// Formats the topic options that `kv topic change` can set, each as its name followed by its value. The order is
/// `max-messages`, `max-bytes`, `max-age`, `max-attempts`, `when-full`, `backoff` and `dedup-window`.
#[must_use]
pub fn changeable_options(options: &TopicOptions) -> [String; 7] {
    let limit = |limit: Option<String>| limit.unwrap_or_else(|| "none".to_owned());
    let time = |time: Duration| match time.subsec_millis() {
        0 => time_left(Some(time)),
        _ => format!("{}ms", time.as_millis()),
    };
    [
        format!("max-messages {}", limit(options.max_messages.map(|most| most.to_string()))),
        format!("max-bytes {}", limit(options.max_bytes.map(size))),
        format!("max-age {}", time_left(options.max_age)),
        format!("max-attempts {}", limit(options.max_attempts.map(|most| most.to_string()))),
        format!("when-full {}", when_full_name(options.when_full)),
        format!("backoff {}..{}", time(options.min_backoff), time(options.max_backoff)),
        format!("dedup-window {}", time(options.dedup_window)),
    ]
}

/// Formats a topic's status as human-readable lines: its settings, followed by one line per partition and one per
/// group.
#[must_use]
pub fn status_lines(status: &TopicStatus) -> Vec<String> {
    let options = &status.options;
    let kind = if options.is_queue { "queue" } else { "topic" };
    let delayed = |delayed: u64| if delayed == 0 { String::new() } else { format!("  {delayed} delayed") };
    let changeable = changeable_options(options);
    let (limits, times) = changeable.split_at(5);

    let mut lines = vec![
        format!("{kind} {}  {}{}", status.name, count(status.messages(), "message"), delayed(status.delayed())),
        limits.join("  "),
    ];

    // Omit this line for topics that use no level 4 features, so that scripts which rely on line numbers keep working.
    if options.is_ordered || *times != changeable_options(&TopicOptions::default())[5..] {
        lines.push(times.join("  ") + if options.is_ordered { "  ordered" } else { "" });
    }

    lines.extend(status.partitions.iter().enumerate().map(|(number, partition)| {
        let age = time_left(partition.oldest.map(|time| time.elapsed().unwrap_or_default()));
        let stored = format!("{}  {}", count(partition.messages, "message"), size(partition.bytes));
        format!(
            "partition {number}  {stored}  oldest {age}  next offset {}  {} dropped{}",
            partition.next,
            partition.dropped,
            delayed(partition.delayed)
        )
    }));
    lines.extend(status.groups().iter().map(|group| {
        format!("group {}  {} waiting  {} pending  {} dead", group.name, group.waiting, group.pending, group.dead)
    }));
    lines
}
