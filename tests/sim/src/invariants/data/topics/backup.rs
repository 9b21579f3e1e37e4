//! Checks the topic partitions in a backup. A restored topic must be able to resume from these keys alone.

use std::collections::BTreeMap;

use kv_core::{
    topic::{Extra, Group, Head, KeyKind, Name, Page, Partition, Pin, Timer},
    types::{Entry, Key, Value},
};

use super::{
    BACKED_UP, CheckResult, ensure, group_of,
    ledger::size_of_all,
    restore::{ExpectedDeliveries, RestoredPartition},
};

/// The decoded keys of one topic partition in a backup. A record that is missing or can't be decoded is `None`.
#[derive(Debug, Default)]
struct PartitionKeys<'a> {
    head: Option<Head>,
    groups: Vec<(Name, Option<Group>)>,
    messages: BTreeMap<u64, &'a Value>,
    extra: Extra,
    parked: Vec<u64>,
    pages: Vec<&'a Entry>,
    timers: Vec<Timer>,
}

/// Checks that each topic partition in a backup is consistent and can be restored.
///
/// # Errors
/// Fails if a partition's head record (its main metadata) doesn't match the stored messages, or if a consumer group is
/// missing from that record or is positioned past its last offset. Also fails if the partition doesn't deliver its
/// messages after a restore.
pub fn check_backup(entries: &[(Key, Entry)]) -> CheckResult {
    let mut partitions = BTreeMap::<Partition, PartitionKeys<'_>>::new();
    for (key, entry) in entries {
        let Some((partition, kind)) = Partition::of_key(key.as_bytes()) else { continue };
        let found = partitions.entry(partition).or_default();
        match kind {
            KeyKind::Head => found.head = Head::decode(entry.clone()).ok(),
            KeyKind::Message(offset) => drop(found.messages.insert(offset, &entry.value)),
            KeyKind::Group => {
                found.groups.extend(group_of(key).map(|(_, name)| (name, Group::decode(entry.clone()).ok())))
            }
            KeyKind::Extra => found.extra = Extra::decode(entry.clone()).unwrap_or_default(),
            KeyKind::Slot(_) => found.timers.extend(Timer::decode(entry.clone()).map(|(_, timer)| timer)),
            KeyKind::Pin(offset) => {
                found
                    .parked
                    .extend(Pin::decode(entry.clone()).ok().and_then(|(_, pin)| pin.parked_bytes).map(|_| offset));
            }
            KeyKind::Page(_) => found.pages.push(entry),
            KeyKind::Index | KeyKind::Id | KeyKind::Reasons | KeyKind::Clock => {}
        }
    }

    for (partition, found) in &partitions {
        ensure(found.is_consistent(), BACKED_UP, || format!("{partition:?}: {found:?}"))?;
        let mut restored = RestoredPartition::new(partition, entries);
        for (name, group) in found.groups.iter().filter_map(|(name, group)| Some((name, group.as_ref()?))) {
            restored.consume(name, group, &found.expected_deliveries(name, group))?;
        }
    }
    Ok(())
}

impl PartitionKeys<'_> {
    fn is_consistent(&self) -> bool {
        let Some(head) = &self.head else { return false };
        let fits = |(name, group): &(Name, Option<Group>)| {
            head.groups.contains(name) && group.as_ref().is_some_and(|group| group.next <= head.next)
        };
        let listed = || self.messages.iter().filter(|(offset, _)| !self.parked.contains(offset));

        let mut named: Vec<_> = head.stored.from(0).collect();
        for &page in &self.pages {
            named.extend(Page::of_topic(head.topic_id, Some(page.clone())).unwrap_or_default().0.from(0));
        }
        named.sort_unstable();

        named.into_iter().eq(listed().map(|(offset, _)| *offset))
            && head.bytes == size_of_all(listed().map(|(_, message)| *message)).1
            && self.groups.iter().all(fits)
            && self.messages.len() as u64 == head.stored.count() + self.extra.parked.count
            && self.timers.len() as u64 == self.extra.delayed.count + self.extra.retries
    }

    fn expected_deliveries(&self, name: &Name, group: &Group) -> ExpectedDeliveries {
        let head = self.head.as_ref().expect("the partition is whole");
        let group_id = self.extra.group(name).map(|group| group.returns.group_id);
        let retried = self.timers.iter().filter_map(|timer| match timer {
            Timer::Retry(retry) if Some(retry.group_id) == group_id => Some(retry.offset),
            _ => None,
        });

        let delayed = head.next..head.next + self.extra.delayed.count;
        let unsettled =
            self.messages.keys().copied().filter(|offset| !group.has_settled(*offset) && !group.dead.contains(*offset));
        ExpectedDeliveries {
            once: unsettled.chain(delayed).collect(),
            retried: retried.filter(|offset| self.messages.contains_key(offset)).collect(),
        }
    }
}
