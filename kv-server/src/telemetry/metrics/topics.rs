//! Per-topic gauges, aggregated over the partitions that this node leads.

use std::{collections::BTreeMap, sync::Mutex};

use prometheus::GaugeVec;

use super::registry::Registry;
use crate::support::locks::lock;

/// Maximum number of topics that get their own metric series. The first topics in name order are chosen.
const TOPICS_MAX: usize = 200;
/// The `topic` label under which all topics beyond `TOPICS_MAX` are aggregated. No real topic can have this name.
const OTHERS: &str = "(others)";

/// The statistics of one topic partition, or their aggregate over several partitions.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TopicStats {
    pub(crate) messages: f64,
    pub(crate) bytes: f64,
    pub(crate) delayed: f64,
    pub(crate) backlog: f64,
    pub(crate) dead: f64,
    pub(crate) fill: f64,
    pub(crate) oldest_seconds: f64,
    pub(crate) backlog_seconds: f64,
}

impl TopicStats {
    fn add(&mut self, other: Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.delayed += other.delayed;
        self.backlog += other.backlog;
        self.dead += other.dead;
        self.fill = self.fill.max(other.fill);
        self.oldest_seconds = self.oldest_seconds.max(other.oldest_seconds);
        self.backlog_seconds = self.backlog_seconds.max(other.backlog_seconds);
    }
}

type Family = (&'static str, &'static str, fn(&TopicStats) -> f64);

const FAMILIES: [Family; 8] = [
    ("kv_topic_messages", "Stored messages.", |it| it.messages),
    ("kv_topic_bytes", "Bytes of the stored messages.", |it| it.bytes),
    ("kv_topic_delayed_messages", "Delayed messages that are not due yet.", |it| it.delayed),
    ("kv_topic_backlog_messages", "Waiting and pending messages of each partition's slowest group.", |it| it.backlog),
    ("kv_topic_dead_messages", "Dead messages of all groups.", |it| it.dead),
    (
        "kv_topic_fill_ratio",
        "Fraction of its limit that the fullest partition uses. At the limit, it rejects messages.",
        |it| it.fill,
    ),
    ("kv_topic_oldest_age_seconds", "Age of the oldest stored message.", |it| it.oldest_seconds),
    ("kv_topic_backlog_age_seconds", "Age of the oldest waiting or pending message.", |it| it.backlog_seconds),
];

/// Topic statistics, keyed by the value of the `topic` metric label.
#[derive(Default)]
pub(crate) struct TopicTable(BTreeMap<String, TopicStats>);

impl TopicTable {
    /// Adds one partition's statistics to the totals of its topic.
    pub(crate) fn add(&mut self, topic: &str, figures: TopicStats) {
        self.0.entry(topic.to_owned()).or_default().add(figures);
        // `OTHERS` sorts before all topic names, so it is never the entry that is popped.
        if self.0.len() - usize::from(self.0.contains_key(OTHERS)) > TOPICS_MAX
            && let Some((_, last)) = self.0.pop_last()
        {
            self.add(OTHERS, last);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The per-topic gauges. They are only updated during a scrape, so that a scrape never sees a partial update.
pub(crate) struct TopicGauges {
    gauges: [GaugeVec; FAMILIES.len()],
    pending: Mutex<Option<TopicTable>>,
}

impl TopicGauges {
    pub(super) fn new(registry: &Registry) -> Self {
        Self {
            gauges: FAMILIES.map(|(name, help, _)| registry.gauges(name, help, &["topic"])),
            pending: Mutex::default(),
        }
    }

    /// Publishes new topic statistics, to be applied by the next scrape.
    pub(crate) fn publish(&self, table: TopicTable) {
        *lock(&self.pending) = Some(table);
    }

    pub(super) fn set(&self) {
        let Some(table) = lock(&self.pending).take() else { return };
        for (gauges, (.., figure)) in self.gauges.iter().zip(FAMILIES) {
            gauges.reset();
            table.0.iter().for_each(|(topic, figures)| gauges.with_label_values(&[topic]).set(figure(figures)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_topics_share_one_series_and_a_deleted_topic_has_none() {
        let registry = Registry::default();
        let mut table = TopicTable::default();
        let gauges = TopicGauges::new(&registry);
        for number in (0..TOPICS_MAX + 3).rev().chain(0..TOPICS_MAX + 3) {
            table.add(&format!("-{number:03}"), TopicStats { dead: 1.0, ..TopicStats::default() });
        }
        let scrape = |table| {
            gauges.publish(table);
            gauges.set();
            registry.text()
        };
        let text = scrape(table);
        assert_eq!(text.matches("} 2\n").count(), TOPICS_MAX);
        assert!(text.contains("kv_topic_dead_messages{topic=\"(others)\"} 6\n"), "{text}");
        assert!(!text.contains("-200"), "{text}");
        assert_eq!(scrape(TopicTable::default()), "");
    }
}
