//! Reads the topics for one open web UI tab. The reads run as the tab's user, so the UI never shows a topic that the
//! user can't read.

use std::{collections::BTreeSet, time::Duration};

use kv_client::{admin::format, topics::TopicStatus};
use kv_core::topic::TOPICS;
use kv_proto::limits::DEADLINE_DEFAULT;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{access::Caller, api::gateway::Gateway};

/// Maximum number of topics shown in the web UI. The first ones by name are shown.
const TOPICS_MAX: usize = 100;
/// Minimum delay between two refreshes of the web UI's topic list. Since a refresh queries all shards, the delay is
/// also at least `POLL_INTERVAL_FACTOR` times the usual duration of a refresh.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(3);
const POLL_INTERVAL_FACTOR: u32 = 10;

/// The topics to show in the web UI, as of one refresh.
#[derive(Default)]
pub(super) struct Topics {
    pub(super) rows: Vec<TopicStatus>,
    /// Messages shown to the user that explain why topics are missing from `rows`, for example because reading them
    /// failed.
    pub(super) notes: Vec<String>,
}

/// Spawns a task that periodically reads the topics visible to `caller`, until the returned receiver is dropped.
pub(super) fn follow(gateway: Gateway, caller: Caller) -> watch::Receiver<Topics> {
    let (sender, receiver) = watch::channel(Topics { rows: Vec::new(), notes: vec!["Reading…".to_owned()] });
    tokio::spawn(async move {
        let mut previous = Duration::ZERO;
        while !sender.is_closed() {
            let began = Instant::now();
            let topics = read(&gateway, &caller, &sender).await;

            // Time spent waiting out an outage is not load. So ignore a failed refresh, and a single slow one.
            let duration = if topics.is_ok() { began.elapsed() } else { Duration::ZERO };
            let usual = duration.min(std::mem::replace(&mut previous, duration));
            let note = |error| vec![format!("The topics can't be listed: {error}")];
            sender.send_replace(topics.unwrap_or_else(|error| Topics { rows: Vec::new(), notes: note(error) }));
            sleep(POLL_INTERVAL_MIN.max(POLL_INTERVAL_FACTOR * usual)).await;
        }
    });
    receiver
}

async fn read(gateway: &Gateway, caller: &Caller, page: &watch::Sender<Topics>) -> kv_client::Result<Topics> {
    let client = gateway.client(caller.clone(), DEADLINE_DEFAULT);
    let mut topics = Topics::default();
    let mut names = BTreeSet::new();
    let prefixes: BTreeSet<_> =
        caller.readable_prefixes(&gateway.shared().security).iter().filter_map(|it| topic_name_prefix(it)).collect();
    for prefix in prefixes {
        names.extend(client.topics_with_prefix(&prefix).await?);
    }

    for name in names.iter().take(TOPICS_MAX) {
        match client.topic(name).describe().await {
            _ if page.is_closed() => break,
            Ok(status) => topics.rows.push(status),
            Err(error) => topics.notes.push(format!("{name}: {error}")),
        }
    }

    match names.len() {
        0 => topics.notes.push("None.".to_owned()),
        1..=TOPICS_MAX => {}
        all => topics.notes.push(format!("And {} more.", all - TOPICS_MAX)),
    }
    Ok(topics)
}

/// Converts a key prefix to a topic name prefix, by stripping the prefix under which all topics are stored. Returns an
/// empty string if the key prefix covers all topics, and `None` if it can't cover any.
fn topic_name_prefix(prefix: &[u8]) -> Option<String> {
    let prefix = str::from_utf8(prefix).ok()?;
    if TOPICS.starts_with(prefix) { Some(String::new()) } else { prefix.strip_prefix(TOPICS).map(str::to_owned) }
}

pub(super) fn stored_size(topic: &TopicStatus) -> String {
    format::size(
        topic
            .partitions
            .iter()
            .flat_map(|partition| [partition.bytes, partition.delayed_bytes])
            .fold(0, u64::saturating_add),
    )
}

pub(super) fn oldest_age(topic: &TopicStatus) -> String {
    let oldest = topic.partitions.iter().filter_map(|partition| partition.oldest).min();
    oldest.map_or("–".to_owned(), |time| format::span(time.elapsed().unwrap_or_default().as_secs()))
}
