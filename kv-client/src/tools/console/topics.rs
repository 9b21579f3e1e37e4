//! The options of commands on topics, and the lines that people read of them.

use std::time::Duration;

use super::{shown, time_left};
use crate::{
    admin::format::{count, size},
    api::topics::{Message, Published, Received, Start, TopicOptions, TopicStatus, WhenFull},
    text,
    tools::topic_text::{Limit, age_limit, backoff, number_limit, size_limit, when_full, when_full_name},
};

/// Creates a topic.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Create {
    /// Its name: 1 to 128 of A-Z, a-z, 0-9, '.', '_' and '-'
    pub topic: String,
    /// Partitions, 1 to 64; each keeps the order of its messages, and their number never changes
    #[arg(long, value_name = "N", default_value = "1", value_parser = text::number::<u32>)]
    pub partitions: u32,
    /// Delete each message once all groups have acknowledged or discarded it
    #[arg(long)]
    pub queue: bool,
    /// Groups that exist from the start; one that joins a queue later misses all that the others have settled
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub group: Vec<String>,
    /// Give each group the messages of a partition one at a time, in their order; one that fails holds up the others
    #[arg(long)]
    pub ordered: bool,
    /// Its limits.
    #[command(flatten)]
    pub limits: Limits,
}

impl Create {
    /// The options of the new topic.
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

/// The limits that a command sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Limits {
    /// Limit of messages in each partition, or none (the default of a new topic)
    #[arg(long, value_name = "N", value_parser = number_limit::<u64>)]
    pub max_messages: Option<Limit<u64>>,
    /// Limit of bytes in each partition, as in 64MiB, or none; a new topic has 1GiB
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    pub max_bytes: Option<Limit<u64>>,
    /// Drop each message after this time, or none; a new topic has none
    #[arg(long, value_name = "DURATION", value_parser = age_limit)]
    pub max_age: Option<Limit<Duration>>,
    /// A message goes to a group's dead-letter queue after this many deliveries, or none; a new topic has 10
    #[arg(long, value_name = "N", value_parser = number_limit::<u32>)]
    pub max_attempts: Option<Limit<u32>>,
    /// What to do at a limit: refuse (the default of a new topic) or drop-oldest
    #[arg(long, value_name = "POLICY", value_parser = when_full)]
    pub when_full: Option<WhenFull>,
    /// The pause after a failed attempt, which doubles from MIN up to MAX, as in 1s..10m; a new topic has 10s..10s
    #[arg(long, value_name = "MIN..MAX", value_parser = backoff)]
    pub backoff: Option<(Duration, Duration)>,
    /// Remember the id of a publish for this time, at most a day; a new topic has 5m
    #[arg(long, value_name = "DURATION", value_parser = text::duration)]
    pub dedup_window: Option<Duration>,
}

impl Limits {
    /// These limits in place of those of the options.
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

/// Follows a topic.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct Subscribe {
    /// The topic
    pub topic: String,
    /// Where to begin: start, now, last:N, offset:N, time:2027-01-31T08:00 (UTC), ago:15m, or the position at which an
    /// earlier subscriber has ended
    #[arg(long, value_name = "POSITION", default_value = "now")]
    pub from: Start,
}

/// The line for people.
#[must_use]
pub fn message_line(message: &Message) -> String {
    let key = message.key.as_ref().map(|key| format!("key {}  ", shown(key))).unwrap_or_default();
    let reason = message.reason.as_ref().map(|reason| format!("reason \"{}\"  ", shown(reason.as_bytes())));
    let reason = reason.unwrap_or_default();
    format!("partition {}  offset {}  {reason}{key}{}", message.partition, message.offset, shown(&message.value))
}

/// The same for the result of a publish.
#[must_use]
pub fn published_line(published: &Published) -> String {
    let place = if published.is_delayed { "delayed".to_owned() } else { format!("offset {}", published.offset) };
    let duplicate = if published.is_duplicate { "  published before with this id" } else { "" };
    format!("partition {}  {place}{duplicate}", published.partition)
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

/// The options that `kv topic change` sets, each with its name: the limits, and then the times.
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

/// The state of a topic for people: its settings, then a line for each partition and each group.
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

    // Scripts that read these lines by their numbers keep working for topics that use nothing of level 4.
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
