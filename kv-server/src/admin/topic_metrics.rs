//! Collects topic statistics for the metrics. A scrape starts a scan of the topics, and a later scrape reports the
//! result.
//!
//! A node has no permission to read keys from its peers, so each node scans the shards that it leads, using its local
//! replicas. These reads aren't client requests, so they appear in neither the request metrics nor the audit log.

use std::{
    sync::Arc,
    time::{Duration, Instant, UNIX_EPOCH},
};

use bytes::Bytes;
use kv_core::{
    io::{Answer, Consistency, Operation, Request},
    node::Role,
    range::KeyRange,
    scan::{PAGE_BYTES_MAX, PageRequest, Scan},
    shard_map,
    topic::{Extra, Group, Head, Index, Offsets, Page, Partition, TOPICS},
    types::{Entry, Epoch, Key, RequestId, ShardId},
};
use kv_proto::{convert::message_from_value, limits::DEADLINE_DEFAULT, methods::Method};
use tokio::sync::Mutex;

use crate::{
    shared::Shared,
    support::clock,
    telemetry::{
        metrics::{TopicStats, TopicTable},
        status::Report,
    },
};

/// Minimum delay between two scans that collect topic metrics. If no topics appear to be in use, the longer
/// `IDLE_SCAN_INTERVAL` applies instead.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_mins(2);
/// After a scan that collects topic metrics, the next scan is delayed by at least this multiple of the scan's duration.
const SCAN_INTERVAL_FACTOR: u32 = 20;
/// Number of keys per page when scanning for topic partitions to collect metrics. The scan stops after `PAGES_MAX`
/// pages per shard, even if that misses partitions, because an application may store unrelated data in the same key
/// range.
const PAGE_KEYS: usize = 32;
const PAGES_MAX: usize = 2_000;

/// Determines when a node next scans its topics to collect metrics. The schedule is kept in a mutex, which stays locked
/// while a scan is running.
pub(crate) struct ScanSchedule {
    earliest: Instant,
    /// The time at which the next topic metrics scan is due, even if no topic requests arrive before then.
    latest: Instant,
    /// Number of successful `Execute` requests (which carry topic commands) when the last scan for topic metrics
    /// started. If the count has changed since then, topics are probably in use.
    commands: u64,
}

impl ScanSchedule {
    pub(crate) fn new() -> Arc<Mutex<Self>> {
        let now = Instant::now();
        Arc::new(Mutex::new(Self { earliest: now, latest: now + IDLE_SCAN_INTERVAL, commands: 0 }))
    }

    /// Starts a background scan of the topics if one is due and none is running.
    pub(crate) fn begin_if_due(schedule: &Arc<Mutex<Self>>, shared: &Arc<Shared>, report: &Report) {
        let Ok(mut schedule) = Arc::clone(schedule).try_lock_owned() else { return };
        let began = Instant::now();
        let commands = shared.metrics.requests.succeeded(Method::Execute);
        if began < schedule.earliest || (began < schedule.latest && commands == schedule.commands) {
            return;
        }

        let led = report.shards().iter().filter(|status| status.role == Role::Leader);
        let replicas: Vec<_> = led
            .filter_map(|it| {
                Some(Replica { shared: Arc::clone(shared), shard: it.shard, epoch: it.epoch, arc: it.arc? })
            })
            .collect();
        let metrics = Arc::clone(&shared.metrics);

        tokio::spawn(async move {
            let mut table = TopicTable::default();
            let mut is_whole = true;
            for replica in replicas {
                is_whole &= replica.count(&mut table).await.is_some();
            }

            let earliest = Instant::now() + SCAN_INTERVAL.max(SCAN_INTERVAL_FACTOR * began.elapsed());
            let latest = if is_whole && table.is_empty() { began + IDLE_SCAN_INTERVAL } else { earliest };
            *schedule = Self { earliest, latest, commands };
            metrics.topics.publish(table);
        });
    }
}

/// A shard replica on this node, from which topic statistics are read. Each read method returns `None` on failure.
struct Replica {
    shared: Arc<Shared>,
    shard: ShardId,
    epoch: Epoch,
    arc: shard_map::Arc,
}

impl Replica {
    async fn count(&self, table: &mut TopicTable) -> Option<()> {
        let mut range = KeyRange::prefix(TOPICS.as_bytes());
        for _ in 0..PAGES_MAX {
            let scan = Scan { range: range.clone(), reverse: false, keys_only: true };
            let request = PageRequest {
                scan,
                arc: self.arc,
                count_max: PAGE_KEYS,
                bytes_max: PAGE_BYTES_MAX,
                entry_bytes_max: None,
                totals: None,
            };
            let asked = Operation::Page { request: Box::new(request), consistency: Consistency::Stale };
            let Answer::Page(page) = self.execute(asked).await? else { return None };

            for found in &page.entries {
                let Some(partition) = Partition::of_head(found.key.as_bytes().clone()) else { continue };
                if let Some(figures) = self.partition_stats(&partition).await {
                    table.add(partition.name().0.as_str(), figures);
                }
                // Skip the partition's messages, which sort after its head record.
                range.from = Bytes::from([partition.prefix(), b"\xff"].concat());
            }

            let Some(next) = page.next else { break };
            range.from = range.from.max(next);
        }
        Some(())
    }

    async fn partition_stats(&self, partition: &Partition) -> Option<TopicStats> {
        let head = Head::decode(self.get(partition.head().clone()).await??).ok()?;
        let extra = Extra::of_topic(head.topic_id, self.get(partition.extra()).await?).ok()?;
        let stored = &head.stored;
        let limits = head.limits;

        let index = if extra.parked.count > 0 { self.get(partition.index()).await? } else { None };
        let index = Index::of_topic(head.topic_id, index).ok()?;
        let first_page = self.page(partition, &head, index.pages.first().map(|(number, _)| *number)).await?;
        let oldest = stored.first().into_iter().chain(first_page.first()).min();
        let messages = stored.count() + extra.parked.count;

        let mut backlog = 0;
        let mut dead = 0;
        let mut unsettled = Vec::new();
        for name in &head.groups {
            let group = self.get(partition.group(name)).await?.map_or(Ok(Group::default()), Group::decode).ok()?;
            let pending = group.pending.iter().map(|pending| pending.offset).filter(|offset| stored.contains(*offset));
            let retries = extra.group(name).map_or(0, |group| group.retries);
            let page = self.page(partition, &head, index.page_of(group.next)).await?;
            let waiting = stored.count_from(group.next) + page.count_from(group.next) + index.count_after(group.next);

            // Cap at the message count: a retry timer remains even if its message is dropped by age or by a limit.
            backlog = u64::max(backlog, messages.min(waiting + pending.clone().count() as u64 + retries));
            dead += group.dead.from(0).filter(|offset| stored.contains(*offset)).count();
            unsettled.extend(pending.chain(stored.from(group.next)).next());
            unsettled.extend(page.from(group.next).next());
        }
        // A queue without consumer groups retains all messages for its first group.
        if limits.is_queue && head.groups.is_empty() {
            backlog = messages;
            unsettled = Vec::from_iter(oldest);
        }
        let part =
            |used: u64, most: u64| if most == 0 || limits.drops_oldest { 0.0 } else { used as f64 / most as f64 };
        let aside = extra.outside_head();
        Some(TopicStats {
            messages: messages as f64,
            bytes: (head.bytes + extra.parked.bytes) as f64,
            delayed: extra.delayed.count as f64,
            backlog: backlog as f64,
            dead: dead as f64,
            fill: f64::max(
                part(stored.count() + aside.count, limits.messages_max),
                part(head.bytes + aside.bytes, limits.bytes_max),
            ),
            oldest_seconds: self.age_seconds(partition, oldest).await.unwrap_or(0.0),
            backlog_seconds: self.age_seconds(partition, unsettled.into_iter().min()).await.unwrap_or(0.0),
        })
    }

    async fn page(&self, partition: &Partition, head: &Head, number: Option<u64>) -> Option<Offsets> {
        let Some(number) = number else { return Some(Offsets::default()) };
        Some(Page::of_topic(head.topic_id, self.get(partition.page(number)).await?).ok()?.0)
    }

    async fn age_seconds(&self, partition: &Partition, offset: Option<u64>) -> Option<f64> {
        let time_ms = message_from_value(self.get(partition.message(offset?)).await??.value.as_bytes()).time_ms;
        let age = UNIX_EPOCH.elapsed().ok()?.checked_sub(Duration::from_millis(time_ms))?;
        (time_ms > 0).then_some(age.as_secs_f64())
    }

    async fn get(&self, key: Key) -> Option<Option<Entry>> {
        let answer = self.execute(Operation::Get { key, consistency: Consistency::Stale }).await?;
        if let Answer::Got { entry, .. } = answer { Some(entry) } else { None }
    }

    async fn execute(&self, operation: Operation) -> Option<Answer> {
        let deadline = clock::now().plus_micros(DEADLINE_DEFAULT.as_micros() as u64);
        let request = Request { id: RequestId(0), shard: self.shard, epoch: Some(self.epoch), deadline, operation };
        self.shared.inbox.call(request).await.ok()
    }
}
