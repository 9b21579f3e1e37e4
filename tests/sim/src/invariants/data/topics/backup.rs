//! The partitions in a backup. A restored topic goes on from these keys alone.

use std::collections::BTreeMap;

use kv_core::{
    topic::{Group, Head, Name, Partition},
    types::{Entry, Key, Value},
};

use super::{BACKED_UP, Judged, demand, group_of, ledger::size_of_all, restore::Restored};

/// The keys of one partition. A record that is missing or does not decode is `None`.
#[derive(Debug, Default)]
struct Found<'a> {
    head: Option<Head>,
    groups: Vec<(Name, Option<Group>)>,
    messages: BTreeMap<u64, &'a Value>,
}

/// Judges the entries of a backup.
///
/// # Errors
/// If a head names other messages than are there, or a group is unknown to its head or ahead of it. If a partition
/// does not deliver its messages after a restore.
pub fn judge_backup(entries: &[(Key, Entry)]) -> Judged {
    let mut partitions = BTreeMap::<Partition, Found<'_>>::new();
    for (key, entry) in entries {
        if let Some(partition) = Partition::of_head(key.as_bytes().clone()) {
            partitions.entry(partition).or_default().head = Head::decode(entry.clone()).ok();
        } else if let Some((partition, offset)) = Partition::of_message(key.as_bytes()) {
            partitions.entry(partition).or_default().messages.insert(offset, &entry.value);
        } else if let Some((partition, name)) = group_of(key) {
            partitions.entry(partition).or_default().groups.push((name, Group::decode(entry.clone()).ok()));
        }
    }
    for (partition, found) in &partitions {
        demand(found.is_whole(), BACKED_UP, || format!("{partition:?}: {found:?}"))?;
        let mut restored = Restored::new(partition, entries);
        for (name, group) in found.groups.iter().filter_map(|(name, group)| Some((name, group.as_ref()?))) {
            restored.consume(name, group, found.messages.keys().copied())?;
        }
    }
    Ok(())
}

impl Found<'_> {
    fn is_whole(&self) -> bool {
        let Some(head) = &self.head else { return false };
        let fits = |(name, group): &(Name, Option<Group>)| {
            head.groups.contains(name) && group.as_ref().is_some_and(|group| group.next <= head.next)
        };
        head.stored.from(0).eq(self.messages.keys().copied())
            && head.bytes == size_of_all(self.messages.values().copied()).1
            && self.groups.iter().all(fits)
    }
}
